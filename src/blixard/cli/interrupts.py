"""Signal handling: the first signal, such as Ctrl-C, stops a command gracefully and the second immediately."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager

from blixard.cli.console import handle_signals
from blixard.cli.streams import SIGNALS, exit_immediately


class Interrupt:
    """An event that is set by the first signal. ``exit_code`` is 128 plus the signal number."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.exit_code = 0

    def receive(self, number: int) -> None:
        if self.exit_code:
            exit_immediately(number)
        self.exit_code = 128 + number
        self._event.set()

    async def wait(self) -> None:
        await self._event.wait()


@contextmanager
def catch_signals() -> Iterator[Interrupt]:
    """Deliver signals to an ``Interrupt`` for the duration of the block. Must be used in the main thread.

    Signals that were already ignored (`nohup`, a script's background jobs) stay ignored. If a signal arrived, leaving
    the block raises ``KeyboardInterrupt`` for SIGINT and ``SystemExit`` otherwise, so that clients close without
    waiting for jobs.
    """
    interrupt = Interrupt()
    with handle_signals(SIGNALS, interrupt.receive):
        yield interrupt
    if interrupt.exit_code:
        raise KeyboardInterrupt if interrupt.exit_code == 128 + signal.SIGINT else SystemExit(interrupt.exit_code)


async def run_until_interrupted(work: Coroutine[None, None, None], name: str) -> None:
    """Await ``work``, cancelling it on the first signal."""
    with catch_signals() as interrupt:
        working = asyncio.create_task(work, name=f"{name}: show")
        interrupted = asyncio.create_task(interrupt.wait(), name=f"{name}: interrupt")
        try:
            await asyncio.wait({working, interrupted}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
        finally:
            for task in (working, interrupted):
                task.cancel()
            await asyncio.gather(working, interrupted, return_exceptions=True)
