"""Keep the tokens of ``default`` away from the host's files, which include the data of the other namespaces.

Only requests are checked, so stored jobs, schedules, triggers and deployed functions run for any caller.
Children need no check, because they get no more than their parents.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX
from blixard.domain.image import Image
from blixard.domain.requirements import Isolation
from blixard.domain.rules.namespaces import SharedGrants, is_default
from blixard.domain.spec import JobSpec, get_effective_grants
from blixard.errors import Forbidden
from blixard.protocol.route import NoQuery
lazy from blixard.core.operations.operation import Call
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.protocol.boxes import SANDBOX, SandboxView

_NOTHING_LISTED = SharedGrants()


class HostAccess:
    """The checks for one caller. Each raises ``Forbidden`` for minimal isolation or a path that is not listed."""

    def __init__(self, plane: ControlPlane, namespace: str, *, is_owner: bool) -> None:
        self._plane = plane
        self._namespace = namespace
        self._applies = is_default(namespace) and not is_owner

    @classmethod
    def of(cls, call: Call[Any]) -> HostAccess:  # The body is irrelevant.
        return cls(call.plane, call.namespace, is_owner=call.is_owner)

    async def check(self, isolation: Isolation, grants: Grants, image: Image | None = None) -> None:
        if not self._applies:
            return
        for each in (grants,) if image is None else (grants, image.grants()):
            if not _NOTHING_LISTED.find_denied_host_access(isolation, each):
                continue
            # A node's replica may lag behind the owner's permission, so the leader confirms a refusal.
            find = functools.partial(self._find_denied, isolation, each)
            if await find(local=True) and (excess := await find(local=False)):
                raise _forbidden_error(excess)

    async def check_specs(self, specs: Iterable[JobSpec]) -> None:
        """Check specs with their named images. An installed app runs only its own code, so its jobs are exempt."""
        for spec in specs if self._applies else ():
            if spec.requirements.app is None:
                name = spec.requirements.image
                named = None if name is None else await self._plane.images.find(self._namespace, name)
                image = None if named is None else named.image
                await self.check(spec.requirements.isolation, get_effective_grants(spec), image)

    async def check_jobs(self, ids: list[str]) -> None:
        """Check the stored jobs that a request copies, or whose input it supplies."""
        if await self._is_in_force():
            await self.check_specs(await self._plane.shared_hosts.list_specs(self._namespace, ids))

    async def check_sandbox(self, sandbox: str) -> None:
        """Check the sandbox with this name or ID."""
        if await self._is_in_force() and (view := await self._find_sandbox(sandbox)) is not None:
            await self.check(view.isolation, view.grants, view.image)

    async def _is_in_force(self) -> bool:
        return self._applies and await self._plane.shared_hosts.find_default_paths(local=True) is not None

    async def _find_denied(self, isolation: Isolation, grants: Grants, *, local: bool) -> str:
        listed = await self._plane.shared_hosts.find_default_paths(local=local)
        return "" if listed is None else listed.find_denied_host_access(isolation, grants)

    async def _find_sandbox(self, sandbox: str) -> SandboxView | None:
        sandboxes = self._plane.sandboxes
        if sandbox.startswith(SANDBOX_ID_PREFIX):  # This lookup does not involve the sandbox's worker.
            namespace, view = await sandboxes.find_by_id(sandbox) or (None, None)
            return view if namespace == self._namespace else None
        parameters = {"sandbox": sandbox}
        return await sandboxes.call(
            SANDBOX, self._namespace, parameters, None, NoQuery(), is_served=True, may_wake=False
        )


def _forbidden_error(excess: str) -> Forbidden:
    return Forbidden(
        f"this server has several namespaces, so in `default` only an owner may use the following: {excess}",
        hint="use a sandbox without that access, or ask an owner to list the path with `blixard namespace set default "
        "--may-read PATH` (or --may-write); `--unrestricted` allows everything, including other namespaces' data",
    )
