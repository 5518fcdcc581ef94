"""``probe.py serve …`` runs a server, and records the CPU time of its longest callbacks and writes."""

import asyncio
import sys
import time
from collections.abc import Callable, Coroutine, Generator
from typing import Any

from records import record

from blixard.cli.main import main
from blixard.core.storage.sqlite.commits import Committer
from blixard.server.api import serve

MIN_RECORDED_SECONDS = 0.002


def timed(kind: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: object) -> object:
        started = time.thread_time()
        try:
            return function(*arguments)
        finally:
            seconds = time.thread_time() - started
            if seconds > MIN_RECORDED_SECONDS:
                record(kind, seconds)

    return call


class TimedCoroutine(Coroutine):
    """Times each step of a task, which is one callback of the event loop."""

    def __init__(self, inner: Coroutine) -> None:
        self._inner = inner
        self._send = timed("callback", inner.send)

    def send(self, value: object) -> object:
        return self._send(value)

    def throw(self, *error: Any) -> object:
        return self._inner.throw(*error)

    def __await__(self) -> Generator:
        return self._inner.__await__()


def create_task(loop: asyncio.AbstractEventLoop, coroutine: Coroutine, **options: Any) -> asyncio.Task:
    return asyncio.Task(TimedCoroutine(coroutine), loop=loop, **options)


async def serve_timed(*arguments: Any, original: Callable[..., Any] = serve.serve, **options: Any) -> object:
    asyncio.get_running_loop().set_task_factory(create_task)
    return await original(*arguments, **options)


if __name__ == "__main__":
    serve.serve = serve_timed
    Committer._apply_and_commit = timed("write", Committer._apply_and_commit)  # noqa: SLF001 - no metric shows it
    sys.exit(main())
