"""Limits the cost of a command's ``pattern``. A short regular expression can hold the GIL for years."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator

from kombu import matcher

from blixard.celery.native.registry import WORKERS

MAX_MATCH_SECONDS = 0.05
TICK_SECONDS = 0.01


def check_pattern(pattern: str, matcher_name: str) -> None:
    """Try the match that Kombu is about to make. Raises any error if it is invalid or too costly."""
    for hostname in [worker.controller.hostname for worker in WORKERS] or [""]:
        with _limit_cpu_time():
            matcher.match(hostname, pattern, matcher_name)


@contextlib.contextmanager
def _limit_cpu_time() -> Iterator[None]:
    """Interrupt the main thread with a signal, which is the only way to stop a match."""
    remaining = MAX_MATCH_SECONDS
    checked_at = time.thread_time()

    def on_tick(*_: object) -> None:
        nonlocal remaining, checked_at
        now = time.thread_time()  # The timer also counts other threads.
        remaining -= min(now - checked_at, 2 * TICK_SECONDS)  # A long garbage collection is not the pattern's cost.
        checked_at = now
        if remaining <= 0:
            raise ValueError(f"the command's pattern takes more than {MAX_MATCH_SECONDS} s to match; simplify it")
        signal.setitimer(signal.ITIMER_VIRTUAL, TICK_SECONDS)

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(ValueError, AttributeError):  # Other threads and Windows lack this signal.
            handler = signal.signal(signal.SIGVTALRM, on_tick)
            # With the default action, a late tick would end the process.
            stack.callback(signal.signal, signal.SIGVTALRM, handler or signal.SIG_IGN)
            timer = signal.setitimer(signal.ITIMER_VIRTUAL, TICK_SECONDS)
            stack.callback(signal.setitimer, signal.ITIMER_VIRTUAL, *timer)
        yield
