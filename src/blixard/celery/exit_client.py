"""A client for applications that send tasks from exit handlers, or from threads that outlive the main thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar  # The executor's functions are arbitrary.

from blixard.celery.server_waits import record_wait
from blixard.client.blocking import Client
from blixard.client.calls import Work
from blixard.client.links.direct import main_thread_ended
from blixard.errors import InvalidRequest
from blixard.protocol.transport.opening import DaemonExecutor, is_loop_running

R = TypeVar("R")


class _ThreadlessLoop(asyncio.SelectorEventLoop):
    """At exit, Python refuses work for thread pools, and from 3.12 on also new threads."""

    def run_in_executor(self, _executor: Any, function: Callable[..., R], *args: Any) -> asyncio.Future[R]:  # type: ignore[override]  # the arguments are positional
        async def run() -> R:
            return function(*args)

        return self.create_task(run())


class ExitSafeClient(Client):
    """Once the main thread has exited, each call opens a connection of its own in the caller's thread."""

    def ask(self, work: Work[R], *, waits: bool = False) -> R:
        del waits  # ``Client.ask`` ignores it too.
        return self._run(super().ask, work)

    def _call(self, work: Work[R]) -> R:
        return self._run(super()._call, work)

    def _run(self, call: Callable[[Work[R]], R], work: Work[R]) -> R:
        if not main_thread_ended.is_set():
            try:
                with record_wait():
                    return call(work)
            except InvalidRequest, RuntimeError:  # The exit may have interrupted it. Submissions are idempotent.
                if not main_thread_ended.is_set():
                    raise
        if is_loop_running():
            return DaemonExecutor().submit(self._run_alone, work).result()
        return self._run_alone(work)

    def _run_alone(self, work: Work[R]) -> R:
        async def run() -> R:
            async with self._connect() as client:
                return await work(client)

        with asyncio.Runner(loop_factory=_ThreadlessLoop) as runner:
            return runner.run(run())
