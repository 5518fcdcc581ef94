"""Calls a function of an installed app, and reports its failures inside the app's process."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import logging
import re
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any  # Jobs use arbitrary values.

import msgspec

from blixard.domain.payload import Encoding
from blixard.execution.backends.executor.calls import CallOutcome, FunctionCaller, outcome_from_exception
from blixard.execution.backends.executor.messages import CallSpec
from blixard.execution.backends.installed.job import CURRENT, IS_LOGGING_FAILURE
from blixard.execution.backends.installed.messages import MOVE_LOOP, USE_MAIN_THREAD
from blixard.job.hooks import find_hooks
from blixard.job.interruptions import FAILURE_LOGGER, claim_for_logging, is_reportable
from blixard.job.naming import undecorate

_NEEDS_MAIN_THREAD = re.compile(
    r"main thread|no current event loop in thread|objects created in a thread|'_thread\._local' object has no"
)


class DeclaredCaller(FunctionCaller):
    """Calls a function that the app has declared."""

    def __init__(
        self, task: CallSpec, declared: Callable[..., Any], run: Callable[[Coroutine[Any, Any, Any]], Any]
    ) -> None:
        super().__init__(task, run=run)
        self._function = function = undecorate(declared)
        self._hooks = find_hooks(function)
        # A pickle could call any function, declared or not.
        self._allows_pickle = getattr(declared, "__blixard_encoding__", None) == Encoding.PICKLE
        self.is_async = is_async(declared)
        if task.workflow:
            self._version = find_version(function)

    def _fail(self, error: BaseException) -> CallOutcome:
        job = CURRENT.get()
        assert job is not None
        if not is_reportable(error):  # Error trackers also use ``sys.excepthook``.
            return outcome_from_exception(error, None)
        outcome = super()._fail(error)
        if outcome.exit_code:
            log_failure(error)
        if outcome.error is not None and needs_main_thread(outcome.error.message):
            if job.is_in_pool:
                return _replace_hint(outcome, f"to run functions in the main thread, {USE_MAIN_THREAD}")
            if threading.current_thread() is not threading.main_thread():
                return _replace_hint(outcome, MOVE_LOOP)
        return drop_upload_hint(error, outcome)


def is_async(declared: Callable[..., Any]) -> bool:
    """Return whether a declared function is a coroutine function or an asynchronous generator function."""
    function = undecorate(declared)
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def needs_main_thread(message: str) -> bool:
    """Return whether an error's message says that the code ran in the wrong thread."""
    return _NEEDS_MAIN_THREAD.search(message) is not None


def find_version(function: object) -> str:
    """Return the digest that a function's file had when this process, or its template, first read it."""
    file = getattr(inspect.getmodule(function), "__file__", None)
    return _hash_source(file) if file else ""


@functools.cache
def _hash_source(file: str) -> str:
    try:
        return hashlib.sha256(Path(file).read_bytes()).hexdigest()
    except OSError:  # Without its source, a deploy does not count as new code.
        return ""


def log_failure(error: BaseException) -> None:
    """Pass the current job's failure to the app's log handlers."""
    job = CURRENT.get()
    assert job is not None
    logger = logging.getLogger(FAILURE_LOGGER)  # Created late, because ``dictConfig`` disables existing loggers.
    if logger.hasHandlers() and claim_for_logging(error):
        token = IS_LOGGING_FAILURE.set(True)
        with contextlib.suppress(Exception):  # A broken handler must not hide the job's own error.
            logger.error("job %s (%s) failed", job.call.job_id, job.task.name, exc_info=error)
        IS_LOGGING_FAILURE.reset(token)


def drop_upload_hint(error: BaseException, outcome: CallOutcome) -> CallOutcome:
    """Remove the executor's advice on missing files and modules, which applies only to uploaded code."""
    return _replace_hint(outcome, None) if isinstance(error, OSError | ImportError) else outcome


def _replace_hint(outcome: CallOutcome, hint: str | None) -> CallOutcome:
    if outcome.error is None:
        return outcome
    return msgspec.structs.replace(outcome, error=msgspec.structs.replace(outcome.error, hint=hint))
