"""Call Blixard's own API with the permissions and namespace of an API key."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, TypeVar

from blixard.client.links.link import EventCursor, Link, Request
from blixard.core.operations.operation import Call, check_parameter
from blixard.core.operations.table import find_operation
from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.errors import NotSupportedHere
from blixard.protocol.blobs import GET_BLOB, PUT_BLOB
from blixard.protocol.boxes import CREATE_SANDBOX
from blixard.protocol.events import EventFilter, StreamEvent
from blixard.protocol.route import Scope
from blixard.protocol.transport.port_streams import ClientStream
from blixard.server.api.auth.access import Access, check_scopes, has_required_scopes
from blixard.server.api.auth.audit import audit_subject
lazy from blixard.server.api.operation import ApiContext
lazy from blixard.server.e2b.hosts import SandboxHostFilter

R = TypeVar("R")


class ApiKeyCall(Call[Any], frozen=True):  # The body type varies by operation.
    access: Access

    @property
    def may_submit(self) -> bool:
        return has_required_scopes(CREATE_SANDBOX, self.access)

    @property
    def is_owner(self) -> bool:
        return Scope.OWNER in self.access.scopes


class ApiKeyLink(Link):
    """Runs operations in process as an HTTP request would, with a key's scopes and namespace."""

    max_poll_timeout = MAX_WAIT_SECONDS

    def __init__(self, context: ApiContext, access: Access, address: str, host_filter: SandboxHostFilter) -> None:
        """``address`` is the client's address, for the audit log."""
        self._context = context
        self._access = access
        self._address = address
        self._host_filter = host_filter

    async def open(self) -> None:
        """Do nothing: the server has opened the control plane."""

    async def close(self) -> None:
        """Do nothing: the server closes the control plane."""

    async def send(self, request: Request[R]) -> R:
        check_scopes(request.route, self._access)
        for name, value in request.parameters.items():
            check_parameter(name, value)
        if "sandbox" in request.parameters:
            await self._host_filter.apply(self._access.namespace, request.parameters["sandbox"])
        query = request.route.query() if request.query is None else request.query
        call = ApiKeyCall(
            self._context.plane, self._access.namespace, request.parameters, request.body, query, self._access
        )
        reply: R = await self._context.audit.run_audited(
            request.route,
            self._access,
            self._address,
            audit_subject(request.parameters, request.body, query),
            lambda: find_operation(request.route).serve(call),
        )
        return reply

    async def put_blob(self, content: bytes | Path) -> str:
        check_scopes(PUT_BLOB, self._access)
        return await self._context.plane.blob_access.put(self._access.namespace, content)

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        check_scopes(GET_BLOB, self._access)
        await self._context.plane.blob_access.check(self._access.namespace, [digest])
        async for chunk in self._context.plane.blobs.read(digest):
            yield chunk

    async def connect_port(self, client: ClientStream, sandbox: str, port: int) -> None:
        del client, sandbox
        raise NotSupportedHere(f"E2B clients must connect to port {port} by its host name")

    def events(self, place: EventCursor, where: EventFilter, *, follow: bool) -> AsyncIterator[StreamEvent]:
        del place, where, follow
        raise NotSupportedHere("E2B clients cannot read events")
