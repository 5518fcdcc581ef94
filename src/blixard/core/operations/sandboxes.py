"""Operations under ``/sandboxes``, which forward each call to the process that runs the persistent sandboxes."""

from __future__ import annotations

import functools
from typing import Any

import msgspec

from blixard.core.operations.host_access import HostAccess
from blixard.core.operations.operation import Call, Operation
from blixard.domain.grants import Grants
from blixard.domain.image import Image, check_image
from blixard.domain.requirements import Isolation, check_image_name
from blixard.domain.rules.namespaces import is_default
from blixard.errors import InvalidRequest
from blixard.protocol.boxes import (
    DELETE_SANDBOX,
    FORKED_FILES,
    PAUSE_SANDBOX,
    PROGRAM,
    PROGRAMS,
    SANDBOX,
    SANDBOX_ROUTES,
    CreateSandboxRequest,
    ExtendSandboxRequest,
    ForkSandboxRequest,
)
from blixard.protocol.cells import CELL_ROUTES
from blixard.protocol.ports import LINK_PORT, PortLink, PortLinkRequest, parse_port
from blixard.protocol.route import NoQuery, Route

NO_GRANTS = Grants()
_UNCHECKED = frozenset(route.name for route in (SANDBOX, PROGRAMS, PROGRAM, PAUSE_SANDBOX, DELETE_SANDBOX))
"""The routes that give a sandbox no code and read none of its files."""


async def _forward(route: Route[Any, Any], call: Call[Any]) -> Any:  # Types vary by route.
    # The sandbox runs on the server's host, so the rules for shared hosts apply.
    body, access = call.body, HostAccess.of(call)
    if "sandbox" in call.parameters and _uses_sandbox(route, body):
        await access.check_sandbox(call.parameters["sandbox"])
    if isinstance(body, CreateSandboxRequest):
        await call.plane.blob_access.check(call.namespace, [file.digest for file in body.inputs])
        image = await _resolve_image(call, body.image)
        await _check_grants(call, body.isolation, body.grants, image)
        await access.check(body.isolation, body.grants, image)
        body = msgspec.structs.replace(body, image=image)
    if isinstance(body, ForkSandboxRequest):
        source = await call.plane.sandboxes.call(
            SANDBOX, call.namespace, call.parameters, None, NoQuery(), is_served=call.is_served, may_wake=False
        )
        await _check_grants(call, source.isolation, source.grants, source.image)
    if isinstance(call.body, ExtendSandboxRequest) and call.body.grants is not None:
        await call.plane.shared_hosts.check(call.namespace, Isolation.STANDARD, call.body.grants)
        await access.check(Isolation.STANDARD, call.body.grants)
    return await call.plane.sandboxes.call(
        route,
        call.namespace,
        call.parameters,
        body,
        call.query,
        is_served=call.is_served,
        may_wake=call.may_submit,
    )


def _uses_sandbox(route: Route[Any, Any], body: object) -> bool:  # Types vary by route.
    """Return whether a request could reach the host through the grants that its sandbox has."""
    if isinstance(body, ExtendSandboxRequest):  # A running sandbox keeps its mounts briefly after its row has changed.
        return body.grants is not None
    return route.name not in _UNCHECKED


async def _resolve_image(call: Call[Any], image: Image | str | None) -> Image | None:  # Types vary by route.
    if isinstance(image, str):
        return await call.plane.images.get(call.namespace, check_image_name(image, field="image"))
    if image is not None:
        check_image(image)
        if image.files == FORKED_FILES:
            hint = "fork the sandbox again, or store its files with `blixard sandbox snapshot`"
            raise InvalidRequest("a fork's image does not contain its files", field="image", hint=hint)
        await call.plane.blob_access.check(call.namespace, image.blobs())
    return image


async def _check_grants(
    call: Call[Any], isolation: Isolation, grants: Grants, image: Image | None
) -> None:  # Types vary by route.
    for each in (grants,) if image is None else (grants, image.grants()):
        if not is_default(call.namespace) or each != NO_GRANTS:
            await call.plane.shared_hosts.check(call.namespace, isolation, each)


async def _link_port(call: Call[PortLinkRequest]) -> PortLink:
    port = parse_port(call.parameters["port"])
    return await call.plane.sandboxes.link_port(call.namespace, call.parameters["sandbox"], port, call.body.seconds)


OPERATIONS = (
    *(Operation(route, functools.partial(_forward, route)) for route in (*SANDBOX_ROUTES, *CELL_ROUTES)),
    Operation(LINK_PORT, _link_port),
)
