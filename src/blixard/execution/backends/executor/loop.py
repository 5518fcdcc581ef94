"""The event loop of a process that runs many jobs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from typing import Any  # Jobs use arbitrary values.


class JobLoop:
    """Runs all of a process's coroutines in one event loop, because connections that modules keep are bound to it.

    After each job, its remaining tasks are cancelled and its threads are joined, as in ``asyncio.run``.
    """

    def __init__(self) -> None:
        self._runner = asyncio.Runner()
        self._threads: _TrackingThreadPool | None = None

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run the coroutine and return its result."""
        loop = self._runner.get_loop()
        if loop.is_closed():  # a job can close it through asyncio.get_event_loop()
            self._runner, self._threads = asyncio.Runner(), None
            loop = self._runner.get_loop()
        if self._threads is None:
            self._threads = _TrackingThreadPool()
            loop.set_default_executor(self._threads)
        try:
            # Copy the context, or a job would see the previous job's context variables.
            return self._runner.run(work, context=copy_context())
        finally:
            if not loop.is_closed() and (asyncio.all_tasks(loop) or self._threads.is_used):
                threads, self._threads = self._threads, None
                self._runner.run(_cancel_and_join(threads))


class _TrackingThreadPool(ThreadPoolExecutor):
    is_used = False

    def submit(self, /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.is_used = True
        return super().submit(*args, **kwargs)


async def _cancel_and_join(threads: _TrackingThreadPool) -> None:
    """Cancel the loop's other tasks, then wait for the threads, which may still be using the loop."""
    loop = asyncio.get_running_loop()
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    for problem in await asyncio.gather(*left, return_exceptions=True):
        if isinstance(problem, Exception):
            loop.call_exception_handler({"message": "a background task of the job failed", "exception": problem})
    ended = asyncio.Event()

    def cancel_and_join() -> None:
        threads.shutdown()
        loop.call_soon_threadsafe(ended.set)

    finisher = threading.Thread(target=cancel_and_join)
    finisher.start()
    await ended.wait()
    finisher.join()
