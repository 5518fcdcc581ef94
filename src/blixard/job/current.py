"""Provides ``current_job()``, which returns the context of the running job."""

from __future__ import annotations

import os
import threading
from contextvars import ContextVar
from typing import NoReturn, Protocol

from blixard.domain.rules.run_age import RunAge
from blixard.errors import InvalidRequest
from blixard.job.context import JobContext, get_calls


class JobHost(Protocol):
    """Runs jobs in this process, one at a time."""

    def current(self) -> JobContext | None: ...

    def exit(self, error: BaseException) -> NoReturn:
        """End the job as if it had raised ``error``, from any thread, without running any more of its code."""


class _ProcessState:
    """Process-wide state, so that threads started by a job also see its context."""

    def __init__(self) -> None:
        self.host: JobHost | None = None
        self.pid = 0
        self.is_wanted = False


_PROCESS = _ProcessState()
TEST_CONTEXT: ContextVar[JobContext | None] = ContextVar("blixard job within a test", default=None)
"""Set by ``blixard.testing``, where several jobs may run in one process."""


def set_job_host(host: JobHost) -> None:
    """Register ``host`` as the provider of ``current_job()`` in this process."""
    _PROCESS.host = host
    _PROCESS.pid = os.getpid()


def mark_process_wanted() -> None:
    """Record that another job cannot start until this process exits, even if the worker has a free slot."""
    _PROCESS.is_wanted = True


def is_process_wanted() -> bool:
    return _PROCESS.is_wanted


def exit_job(error: BaseException) -> NoReturn:
    """See ``JobHost.exit``."""
    assert _PROCESS.host is not None
    _PROCESS.host.exit(error)


def find_current_job() -> JobContext | None:
    context = TEST_CONTEXT.get()
    if context is None and _PROCESS.host is not None and _PROCESS.pid == os.getpid():
        return _PROCESS.host.current()
    return context


def find_run_age() -> RunAge:
    """Return the age of the running job. Code outside a job follows the current rules."""
    job = find_current_job()
    return RunAge.CURRENT if job is None else get_calls(job).age


def current_job() -> JobContext:
    """Return the context of the running job, from any of its threads or coroutines.

    In an installed app and under ``blixard.testing``, jobs share a process, so a thread needs the job's context
    variables. Use ``asyncio.to_thread`` or ``contextvars.copy_context().run``, or pass the thread the job's context.

    It is available in functions and scripts at every isolation level, but not in commands, Wasm modules or a job's
    subprocesses. Raises ``InvalidRequest`` outside a job.
    """
    if (context := find_current_job()) is not None:
        return context
    hint = "in tests, use `with blixard.testing.fake_job():`; a job's subprocesses have no job context"
    thread = threading.current_thread()
    if thread is not threading.main_thread():
        hint = (
            f"the thread {thread.name!r} has no job's context; if a job of an installed app or a test uses it, call "
            f"pool.submit(contextvars.copy_context().run, function); {hint}"
        )
    raise InvalidRequest("current_job() was called outside a job", hint=hint)
