"""Ends requests that outlive their authority, such as a stream whose token was revoked.

An authenticator calls ``register_check`` when it admits a request. ``ServerMiddleware`` adds every request to an
``AuthorityWatch``, which runs the checks of those that last, so a handler needs no code of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from typing import Any, TypeVar, TypeVarTuple

import msgspec

from blixard.errors import CallerError, Unavailable
from blixard.server.api.http.asgi import HTTPScope
from blixard.telemetry import Logger

CHECK_SECONDS = 3.0
"""The interval between passes. A request skips its first pass, so it ends within two intervals of losing authority."""
PASS_SECONDS = 30.0
"""How long a pass waits for the store. The next one starts on time regardless."""
T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
_Check = tuple[Callable[..., Awaitable[None]], tuple[Any, ...]]  # Each function has its own argument types.
_log = Logger("blixard.api")


class Lookups:
    """Shares the reads of one pass between its checks."""

    def __init__(self) -> None:
        self._tasks: dict[Hashable, asyncio.Task[Any]] = {}  # Each function has its own result type.

    async def get(self, read: Callable[[*Arguments], Coroutine[None, None, T]], *arguments: *Arguments) -> T:
        """Return the result of ``read(*arguments)``, which runs only once."""
        key = (read, arguments)
        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(read(*arguments), name="look up a credential")
        result: T = await self._tasks[key]
        return result


def register_check(
    scope: HTTPScope, check: Callable[[Lookups, *Arguments], Awaitable[None]], *arguments: *Arguments
) -> None:
    """End the request as soon as ``check(lookups, *arguments)`` raises a ``CallerError``.

    The arguments must be hashable, because requests with equal checks share one call.
    """
    scope["state"]["checks"].append((check, arguments))


class OpenRequest(msgspec.Struct, eq=False):
    """A request in progress. ``interrupt`` closes its connection."""

    interrupt: Callable[[CallerError], None]
    checks: list[_Check] = []
    is_new: bool = True


class AuthorityWatch:
    """Checks the open requests of all of a server's ports. It has no timer while there are none."""

    def __init__(self) -> None:
        self._requests: set[OpenRequest] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._passes: set[asyncio.Task[None]] = set()

    def add(self, request: OpenRequest) -> None:
        self._requests.add(request)
        if self._timer is None:
            self._schedule()

    def discard(self, request: OpenRequest) -> None:
        self._requests.discard(request)

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in self._passes:
            task.cancel()
        await asyncio.gather(*self._passes, return_exceptions=True)

    def _schedule(self) -> None:
        # In the request's context, the log would attribute every pass to that request.
        self._timer = asyncio.get_running_loop().call_later(
            CHECK_SECONDS, self._start_pass, context=contextvars.Context()
        )

    def _start_pass(self) -> None:
        due: defaultdict[_Check, list[OpenRequest]] = defaultdict(list)
        for request in self._requests:
            if not request.is_new:
                for check in request.checks:
                    due[check].append(request)
            request.is_new = False
        if due:
            task = asyncio.create_task(self._run_pass(due), name="check open requests")
            self._passes.add(task)
            task.add_done_callback(self._passes.discard)
        self._timer = None
        if self._requests:
            self._schedule()

    async def _run_pass(self, due: dict[_Check, list[OpenRequest]]) -> None:
        lookups = Lookups()
        with contextlib.suppress(TimeoutError):  # Otherwise, passes would pile up behind a store that hangs.
            async with asyncio.timeout(PASS_SECONDS), asyncio.TaskGroup() as group:
                for check, requests in due.items():
                    group.create_task(self._run_check(lookups, check, requests), name="check a credential")

    async def _run_check(self, lookups: Lookups, check: _Check, requests: list[OpenRequest]) -> None:
        function, arguments = check
        try:
            await function(lookups, *arguments)
        except CallerError as error:
            still_open = self._requests.intersection(requests)
            self._requests -= still_open
            for request in still_open:
                request.interrupt(error)
            if still_open:
                _log.info(
                    "closed connections that are no longer authorized", count=len(still_open), reason=error.message
                )
        except Unavailable:
            pass  # An outage of the store must not disconnect every client.
        except Exception:  # noqa: BLE001 -- logged, so that the other checks still run
            _log.exception("failed to check an open request")
