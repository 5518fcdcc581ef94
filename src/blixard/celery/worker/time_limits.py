"""Soft and hard time limits for a task in the main thread."""

from __future__ import annotations

import contextlib
import faulthandler
import signal
import threading
from collections.abc import Iterator

from celery.exceptions import SoftTimeLimitExceeded
from celery.worker.request import Request

from blixard.job.current import current_job

_STDERR = 2


@contextlib.contextmanager
def soft_limit(request: Request, seconds: float) -> Iterator[None]:
    """Raise ``SoftTimeLimitExceeded`` in the block after ``seconds``, with the signal that Celery uses."""
    is_running = True

    def interrupt(*_: object) -> None:
        if is_running:
            request.on_timeout(True, seconds)
            raise SoftTimeLimitExceeded

    signal.signal(signal.SIGUSR1, interrupt)
    timer = threading.Timer(seconds, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        is_running = False
        timer.cancel()


@contextlib.contextmanager
def hard_limit(seconds: float) -> Iterator[None]:
    """Log the stack and exit after ``seconds``, even if native code holds the GIL.

    The job's next attempt recognizes the timeout by this attempt's duration, and reports it.
    """
    current_job().extend(1)  # The job has no deadline, but the worker has started its clock once it has replied.
    faulthandler.dump_traceback_later(seconds, exit=True, file=_STDERR)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()
