"""Runs a Django task as a job function, with its context and signals."""

from __future__ import annotations

import datetime as dt
import functools
import inspect
import socket
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any  # Tasks have any signature.

from asgiref.sync import sync_to_async
from django.utils import timezone

from blixard.django.framework import CONTEXT_CLASS, Task, base, make_result, normalize_json, send_signal, set_fields
from blixard.django.open_transactions import refuse_open_transactions
from blixard.django.task_header import restore_task, to_django_time
from blixard.domain.identifiers.new_ids import read_job_time
from blixard.domain.values.signatures import get_signature
from blixard.job.context import JobContext
from blixard.job.current import current_job
from blixard.job.interruptions import JobInterrupted, get_interruption
from blixard.job.steps import is_suspension


def _estimate_enqueue_time(job: JobContext) -> dt.datetime | None:
    seconds = read_job_time(job.id)
    return to_django_time(job.scheduled_for if seconds is None else dt.datetime.fromtimestamp(seconds, dt.UTC))


@contextmanager
def _fail_on_exit() -> Iterator[None]:
    """In Django, any ``SystemExit`` fails a task, whereas a job completes if the status is 0."""
    try:
        yield
    except SystemExit as error:
        if error.code:
            raise
        raise SystemExit("the task called sys.exit() instead of returning") from error


class _Attempt:
    def __init__(self, task: Task, args: object, kwargs: object) -> None:
        job, now = current_job(), timezone.now()
        task, enqueued_at = restore_task(task, job.headers)
        self._result = make_result(task, job.id, args, kwargs, started_at=now, last_attempted_at=now)
        set_fields(self._result, enqueued_at=enqueued_at or _estimate_enqueue_time(job) or now)
        # Django counts attempts by their workers. A job does not know the earlier ones.
        self._result.worker_ids.extend([""] * (job.attempt - 1) + [socket.gethostname()])
        self.context = [CONTEXT_CLASS(task_result=self._result)] if task.takes_context else []

    def start(self) -> None:
        set_fields(self._result, status=base.TaskResultStatus.RUNNING)
        send_signal("task_started", self._result)

    def fail(self, error: BaseException) -> None:
        if not is_suspension(error):
            path, trace = f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exception(error)
            self._result.errors.append(base.TaskError(exception_class_path=path, traceback="".join(trace)))
            self.finish(None, base.TaskResultStatus.FAILED)

    def succeed(self, value: object) -> None:
        """Report the task's result, unless it is discarded because the job was stopped first."""
        interruption = get_interruption()
        if interruption is None:
            self.finish(value, base.TaskResultStatus.SUCCESSFUL)
            return
        try:
            raise interruption  # Receivers log the exception that is being handled.
        except JobInterrupted:
            self.fail(interruption)

    def finish(self, value: object, status: str) -> None:
        set_fields(self._result, status=status, finished_at=timezone.now(), _return_value=value)
        send_signal("task_finished", self._result)


@functools.cache
def wrap_task(task: Task) -> Callable[..., Any]:
    """Return a function that has the task's name and parameters, except for ``context``, and runs one attempt."""

    def run_task(*args: object, **kwargs: object) -> object:
        attempt = _Attempt(task, args, kwargs)
        attempt.start()
        try:
            with refuse_open_transactions(), _fail_on_exit():  # The receivers must learn the true outcome.
                value = normalize_json(task.func(*attempt.context, *args, **kwargs))
        except BaseException as error:
            attempt.fail(error)
            raise
        attempt.succeed(value)
        return value

    async def run_task_async(*args: object, **kwargs: object) -> object:
        attempt = _Attempt(task, args, kwargs)
        await sync_to_async(attempt.start)()  # Receivers may use the ORM.
        try:
            with _fail_on_exit():
                value = normalize_json(await task.func(*attempt.context, *args, **kwargs))
        except BaseException as error:
            await sync_to_async(attempt.fail)(error)
            raise
        await sync_to_async(attempt.succeed)(value)
        return value

    wrapper = functools.wraps(task.func)(run_task_async if inspect.iscoroutinefunction(task.func) else run_task)
    without_context = functools.partial(task.func, None) if task.takes_context else task.func
    vars(wrapper)["__signature__"] = get_signature(without_context, follow_wrapped=False)
    return wrapper
