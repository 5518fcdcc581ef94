"""The ``SandboxService`` that sends each call either to the data directory's own host or to a worker."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

import msgspec

from blixard.domain.requirements import Isolation
from blixard.errors import Conflict, Forbidden, NotSupportedHere, SandboxNotFound
from blixard.protocol import boxes
from blixard.protocol.boxes import CreateSandboxRequest, SandboxesQuery, SandboxView
from blixard.protocol.route import Route
from blixard.sandboxes.service import MANAGEMENT_ROUTES, HostSandboxService

# The rest is imported lazily, because most programs use no sandboxes, or only local ones.
if TYPE_CHECKING:
    import socket

    from blixard.config.settings import Settings
    from blixard.core.services.control_plane import ControlPlane
    from blixard.core.services.sandboxes import LinkHandler
    from blixard.protocol.ports import PortLink
    from blixard.sandboxes.fleet.rows import SandboxRow
    from blixard.sandboxes.fleet.service import Fleet

R = TypeVar("R")


class SandboxRouter:
    """A sandbox with a row in the store is on a worker. Any other is local, which a cluster does not allow."""

    def __init__(self, plane: ControlPlane, settings: Settings, local: HostSandboxService) -> None:
        self._plane = plane
        self._settings = settings
        self._local = local
        self._has_local = plane.replication is None
        self._minimum = Isolation(settings.sandbox.minimum_isolation)

    @functools.cached_property
    def _fleet(self) -> Fleet:
        from blixard.sandboxes.fleet.service import Fleet

        return Fleet(self._plane, self._settings.storage.data_dir, self._settings.leases.duration)

    def for_blocking_thread(self, plane: ControlPlane) -> SandboxRouter:
        return SandboxRouter(plane, self._settings, self._local.for_blocking_thread())

    async def _find(self, namespace: str | None, name: str) -> SandboxRow | None:
        """Return a sandbox's row, or None if it may be local. Calls to a running one do not involve the leader."""
        for is_local in (True,) if self._has_local else (True, False):
            if (body := await self._plane.sandbox_rows.find(namespace, name, is_local=is_local)) is None:
                continue
            from blixard.sandboxes.fleet.rows import decode_row

            row = decode_row(body)
            if namespace not in (None, row.record.namespace):
                break
            if row.record.ended_at is not None and name in await self._list_local_names(row.record.namespace):
                break
            if row.session is not None or self._has_local or not is_local:
                return row
        if self._has_local:
            return None
        raise SandboxNotFound(name)

    async def call(
        self,
        route: Route[Any, R],  # The body is type-checked at the call site.
        namespace: str,
        parameters: Mapping[str, str],
        body: object,
        query: object,
        *,
        is_served: bool,
        may_wake: bool,
    ) -> R:
        if isinstance(query, SandboxesQuery):
            return cast("R", await self._list(namespace, query, is_served=is_served))
        row = await self._find(namespace, parameters["sandbox"]) if "sandbox" in parameters else None
        if row is None and not (
            isinstance(body, CreateSandboxRequest) and await self._is_for_worker(namespace, body, is_served=is_served)
        ):
            await self._check_local(route.name, namespace, parameters, body)
            return await self._local.call(
                route, namespace, parameters, body, query, is_served=is_served, may_wake=may_wake
            )
        from blixard.sandboxes.host_calls import HostCall
        from blixard.sandboxes.messages import encode

        if not is_served and route.name not in (boxes.SANDBOX.name, boxes.DELETE_SANDBOX.name):
            raise NotSupportedHere("sandboxes on workers require a server", hint="start one with `blixard serve`")
        resolved = {} if row is None else {**parameters, "sandbox": row.id}
        call = HostCall(route.name, namespace, resolved, encode(body), encode(query), "", may_wake)
        if row is not None and isinstance(body, boxes.ForkSandboxRequest):
            body = msgspec.structs.replace(row.record.asked, inputs=(), **msgspec.structs.asdict(body))
        if isinstance(body, CreateSandboxRequest):
            await self._check_new(namespace, body)
            return cast("R", await self._fleet.create(call, body, row))
        assert row is not None
        if route.name not in MANAGEMENT_ROUTES:
            self._check_isolation(row)
        return cast("R", await self._fleet.call(row, call, body, query, route.reply))

    def _check_isolation(self, row: SandboxRow) -> None:
        if self._minimum is Isolation.MAXIMUM and row.record.asked.isolation is not Isolation.MAXIMUM:
            raise Forbidden(
                "the sandbox has standard isolation, but this server now requires maximum",
                hint="to use the sandbox or copy its files, lower sandbox.minimum_isolation",
            )

    async def _is_for_worker(self, namespace: str, request: CreateSandboxRequest, *, is_served: bool) -> bool:
        table = self._plane.sandbox_rows
        if not (self._has_local and self._settings.sandbox.local) or await table.find(None, request.id):
            return True
        if not is_served or not await table.list_workers(namespace) or await self._local.find_by_id(request.id):
            return False
        from blixard.sandboxes.fleet.placement import has_path_grants

        if has_path_grants(request) and not request.labels:  # The paths are those of the server's host.
            return False
        return any(not worker.find_mismatch(request) for worker in await self._fleet.rows.list_workers(namespace))

    async def _check_local(self, route: str, namespace: str, parameters: Mapping[str, str], body: object) -> None:
        if not self._settings.sandbox.local and route not in MANAGEMENT_ROUTES:
            await self._local.call(boxes.SANDBOX, namespace, parameters, None, {}, is_served=False, may_wake=False)
            raise Forbidden(
                "the sandbox could not be moved from the server's host, where sandbox.local is disabled",
                hint="enable sandbox.local; a sandbox with granted paths cannot move to a worker",
            )
        if isinstance(body, CreateSandboxRequest | boxes.ForkSandboxRequest) and (
            names := await self._plane.sandbox_rows.list_names(namespace)
        ):
            from blixard.sandboxes.records import check_new

            check_new(body.name, names)

    async def _check_new(self, namespace: str, request: CreateSandboxRequest) -> None:
        from blixard.sandboxes.records import check_new
        from blixard.sandboxes.request import check_request

        check_request(request, self._minimum)
        if self._has_local and await self._local.find_by_id(request.id):
            raise Conflict(f"sandbox {request.id} already exists", hint="use a new id")
        table = self._plane.sandbox_rows
        if await table.find(None, request.id) is None:  # A known id means that the request is a retry.
            check_new(request.name, [*await table.list_names(namespace), *await self._list_local_names(namespace)])

    async def _list_local(self, namespace: str, query: SandboxesQuery, *, is_served: bool) -> list[SandboxView]:
        if not self._has_local:
            return []
        return await self._local.call(boxes.SANDBOXES, namespace, {}, None, query, is_served=is_served, may_wake=False)

    async def _list_local_names(self, namespace: str) -> list[str | None]:
        from blixard.sandboxes.records import SandboxRecords

        records = SandboxRecords(self._settings.storage.data_dir / "boxes", is_owner=False)
        found = await asyncio.to_thread(records.list_all, namespace) if self._has_local else []
        return [record.asked.name for record in found if record.ended_at is None]

    async def _list(self, namespace: str, query: SandboxesQuery, *, is_served: bool) -> list[SandboxView]:
        views = await self._list_local(namespace, query, is_served=is_served)
        if self._has_local and namespace not in await self._plane.sandbox_rows.list_namespaces():
            return views
        from blixard.sandboxes.records import filter_sandboxes

        views += filter_sandboxes(await self._fleet.list_views(namespace), query)
        return sorted(views, key=lambda view: view.created_at, reverse=True)

    @contextlib.asynccontextmanager
    async def connect_port(
        self, namespace: str | None, sandbox: str, port: int, *, is_served: bool = True, tag: str = ""
    ) -> AsyncIterator[socket.socket]:
        row = await self._find(namespace, sandbox)
        if row is None and self._settings.sandbox.local:
            connection = self._local.connect_port(namespace, sandbox, port, is_served=is_served, tag=tag)
        elif row is None or (namespace is None and tag not in row.record.asked.tags):
            raise SandboxNotFound(sandbox)
        else:
            self._check_isolation(row)
            connection = self._fleet.connect_port(row, port)
        async with connection as connected:
            yield connected

    async def find_by_id(self, sandbox_id: str) -> tuple[str, SandboxView] | None:
        with contextlib.suppress(SandboxNotFound):
            if (row := await self._find(None, sandbox_id)) is None:
                return await self._local.find_by_id(sandbox_id)
            return row.record.namespace, row.record.view()
        return None

    async def link_port(self, namespace: str, sandbox: str, port: int, seconds: float) -> PortLink:
        return await self._local.link_port(namespace, sandbox, port, seconds)

    def accept_worker(self, namespace: str, session: str, check_session: Callable[[], Awaitable[str]]) -> LinkHandler:
        return self._fleet.links.accept_worker(namespace, session, check_session)

    def accept_peer(self, session: str) -> LinkHandler:
        return self._fleet.links.accept_peer(session)

    async def reopen(self) -> None:
        directory = self._settings.storage.data_dir / "boxes"
        if self._has_local and self._settings.sandbox.local:
            await self._local.reopen()
        elif self._has_local and directory.exists():
            from blixard.sandboxes.fleet.handover import hand_over

            await hand_over(self._plane, directory)

    async def clean_up(self) -> dict[str, int]:
        for namespace in await self._plane.sandbox_rows.list_namespaces():
            await self._fleet.rows.clean_up(namespace)
        return await self._local.clean_up() if self._has_local else {}

    async def delete_all(self, namespace: str) -> None:
        if self._has_local:
            await self._local.delete_all(namespace)
        if await self._plane.sandbox_rows.list_all(namespace):
            await self._fleet.delete_all(namespace)

    async def close(self) -> None:
        if "_fleet" in vars(self):
            await self._fleet.links.tasks.cancel()
        await self._local.close()
