"""Confine E2B clients' builds and sandboxes to the hosts in ``server.e2b_hosts``, even in an unrestricted namespace."""

from __future__ import annotations

import functools
import ipaddress

import msgspec

from blixard.domain.network.host import PIP, is_allowed, parse_host
from blixard.domain.network.registry import base_grants
from blixard.errors import Forbidden
from blixard.protocol.boxes import EXTEND_SANDBOX, SANDBOX, ExtendSandboxRequest, SandboxState
from blixard.protocol.route import NoQuery
from blixard.server.e2b.template_context import TemplateContext
lazy from blixard.core.services.sandboxes import SandboxService

MAX_CHECKED_SANDBOXES = 10_000


def check_base(base: str, hosts: tuple[str, ...]) -> None:
    """Raise ``Forbidden`` if a base is a path, or a private address that is not in ``hosts``.

    The worker applies the same rule to the addresses of a host name when it pulls the base.
    """
    grants = base_grants(base)
    if grants.read:
        raise Forbidden(
            "a template's base cannot be a path on the server",
            hint="use a registry, or run `blixard image build NAME --base PATH` and use from_template(NAME)",
        )
    listed = [parse_host(entry) for entry in hosts if entry != PIP]
    for entry in grants.hosts:
        host = parse_host(entry)
        if host.is_address and not is_allowed(ipaddress.ip_address(host.name), host.port, listed):
            raise Forbidden(
                f"templates are not allowed to reach {entry}",
                hint="ask the server's operator to add it to `server.e2b_hosts`",
            )


class SandboxHostFilter:
    """Removes hosts that are no longer in ``hosts`` from the sandboxes with ``tag``.

    The setting changes only when the server restarts, so each sandbox is checked once.
    """

    def __init__(self, sandboxes: SandboxService, hosts: tuple[str, ...], tag: str) -> None:
        self._sandboxes = sandboxes
        self._hosts = hosts
        self._tag = tag
        self._checked: dict[str, str] = {}

    async def apply(self, namespace: str, sandbox: str) -> str:
        """Check a sandbox, and return its template's working directory, which would otherwise cost another lookup."""
        if sandbox in self._checked:
            return self._checked[sandbox]
        call = functools.partial(self._sandboxes.call, query=NoQuery(), is_served=True, may_wake=False)
        view = await call(SANDBOX, namespace, {"sandbox": sandbox}, None)
        kept = tuple(host for host in view.grants.hosts if host in self._hosts)
        if kept != view.grants.hosts and self._tag in view.tags and view.state is not SandboxState.ENDED:
            request = ExtendSandboxRequest(grants=msgspec.structs.replace(view.grants, hosts=kept))
            await call(EXTEND_SANDBOX, namespace, {"sandbox": sandbox}, request)
        if len(self._checked) >= MAX_CHECKED_SANDBOXES:
            self._checked.clear()
        return self._checked.setdefault(view.id, TemplateContext.of(view.image).directory)
