"""Keeps a message from ending the worker. Celery treats any error in its event loop as unrecoverable."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from celery.utils.log import worker_logger

from blixard.celery.native.registry import WORKERS
from blixard.errors import Unavailable

if TYPE_CHECKING:
    from celery.worker.consumer import Consumer

MAX_ERROR_LENGTH = 1000


@contextlib.contextmanager
def guard_message(subject: str, tag: str | None = None) -> Iterator[None]:
    """Log and drop a message whose handling raises an error. If a job has this delivery tag, its task fails.

    A shutdown passes through, because it is a ``SystemExit``.
    """
    try:
        yield
    except Unavailable:  # The message is not at fault, and Celery reconnects.
        raise
    except Exception as error:  # noqa: BLE001 -- a message can cause any error
        try:
            reason = repr(error)[:MAX_ERROR_LENGTH]
        except RecursionError:  # It quotes a deeply nested message.
            reason = type(error).__name__
        worker_logger.error("Dropping %s: %s", subject, reason)
        for worker in WORKERS:
            worker.drop(tag, reason)


def guard_deferred_calls(consumer: Consumer) -> None:
    """Guard the work that commands such as ``add_consumer`` leave for the next turn of the event loop."""
    original = consumer.call_soon

    def call_soon(function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        return original(guard_message("a deferred command")(function), *args, **kwargs)

    consumer.call_soon = call_soon
