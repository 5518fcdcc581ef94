"""Keeps a message from ending the worker. Celery treats any error in its event loop as unrecoverable."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any  # Celery has no type annotations.

from billiard.einfo import ExceptionInfo
from celery.exceptions import TaskRevokedError
from celery.utils.log import worker_logger
lazy from celery.concurrency.base import BasePool
lazy from celery.worker.consumer import Consumer

from blixard.celery.native.registry import WORKERS
from blixard.errors import Unavailable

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


def report_pool_errors(pool: BasePool) -> None:
    """Make a pool of threads or greenlets report errors outside a task's body. Otherwise, its job would never end."""
    original = pool.on_apply

    def on_apply(target: Callable[..., object], *args: object, **options: Any) -> object:
        on_error = options.get("error_callback")
        on_accept = options.get("accept_callback")
        if on_error and on_accept:
            target = functools.partial(_call_reporting, target, on_error)
            options["accept_callback"] = functools.partial(_call_reporting, on_accept, on_error)
        return original(target, *args, **options)

    pool.on_apply = on_apply


def _call_reporting(
    function: Callable[..., object], on_error: Callable[[ExceptionInfo], object], /, *args: object, **kwargs: object
) -> object:
    try:
        return function(*args, **kwargs)
    except TaskRevokedError:  # The request was skipped.
        raise
    except Exception:
        on_error(ExceptionInfo())
        raise
