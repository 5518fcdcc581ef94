"""The interface to persistent sandboxes. ``infrastructure`` supplies the implementation that runs them."""

from __future__ import annotations

from typing import Any, NoReturn, Protocol, TypeVar
lazy import asyncio
lazy import socket
lazy from collections.abc import Awaitable, Callable, Mapping
lazy from contextlib import AbstractAsyncContextManager

from blixard.errors import NotSupportedHere
lazy from blixard.protocol.boxes import SandboxView
lazy from blixard.protocol.ports import PortLink
lazy from blixard.protocol.route import Route

type LinkHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

R = TypeVar("R")


class SandboxService(Protocol):
    """What the control plane and its callers need from the persistent sandboxes of a data directory."""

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
        """Call a sandbox route and return its reply."""

    def connect_port(
        self, namespace: str | None, sandbox: str, port: int, *, tag: str = ""
    ) -> AbstractAsyncContextManager[socket.socket]:
        """Connect to a port of a running sandbox."""

    async def find_by_id(self, sandbox_id: str) -> tuple[str, SandboxView] | None:
        """Return a sandbox's namespace and its stored view, in which a running sandbox may appear as paused."""

    async def link_port(self, namespace: str, sandbox: str, port: int, seconds: float) -> PortLink:
        """Forward a local port to a port of a sandbox."""

    def accept_worker(self, namespace: str, session: str, check_session: Callable[[], Awaitable[str]]) -> LinkHandler:
        """Return the function that serves a worker's link. ``check_session`` returns its name while it is alive."""

    def accept_peer(self, session: str) -> LinkHandler:
        """Return the function that forwards another node's streams to a worker that is linked to this node."""

    async def reopen(self) -> None:
        """Act as a server from now on, and reconnect to the sandboxes that a killed one left running."""

    async def clean_up(self) -> dict[str, int]:
        """Clean up expired sandboxes, and return counters for the maintenance log."""

    async def delete_all(self, namespace: str) -> None:
        """Terminate and delete all sandboxes of a namespace."""

    async def close(self) -> None:
        """Disconnect from the sandboxes. Idempotent."""


class NoSandboxes:
    """The service of a control plane without sandboxes: requests fail, and maintenance has nothing to do."""

    def __init__(self, plane: object = None) -> None:
        pass

    def accept_worker(self, *_: object, **__: object) -> NoReturn:
        _raise_unsupported()

    def accept_peer(self, *_: object, **__: object) -> NoReturn:
        _raise_unsupported()

    async def call(self, *_: object, **__: object) -> NoReturn:
        _raise_unsupported()

    def connect_port(self, *_: object, **__: object) -> NoReturn:
        _raise_unsupported()

    async def link_port(self, *_: object, **__: object) -> NoReturn:
        _raise_unsupported()

    async def find_by_id(self, sandbox_id: str) -> None:
        pass

    async def reopen(self) -> None:
        pass

    async def clean_up(self) -> dict[str, int]:
        return {}

    async def delete_all(self, namespace: str) -> None:
        pass

    async def close(self) -> None:
        pass


def _raise_unsupported() -> NoReturn:
    raise NotSupportedHere("persistent sandboxes require a data directory", hint="specify one with --data-dir")
