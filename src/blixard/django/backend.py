"""The backend for Django's task framework."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator
from typing import Any  # Tasks have any signature.

import msgspec
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.utils import timezone

from blixard.client.results import describe_error
from blixard.django import framework
from blixard.django.attempts import wrap_task
from blixard.django.database import NOT_INSTALLED, add_row, get_rows
from blixard.django.framework import Task, TaskResult, base, make_result, set_fields
from blixard.django.options import load_options, parse_options
from blixard.django.project import find_task, get_app
from blixard.django.testing import relay_in_test
from blixard.domain.identifiers.ids import check_id
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest, JobNotFound
from blixard.sdk.installed import outbox
from blixard.sdk.template import JobTemplate
from blixard.sdk.workflow import PlannedCall

_STATUSES = {
    JobState.IN_PROGRESS: base.TaskResultStatus.RUNNING,
    JobState.COMPLETED: base.TaskResultStatus.SUCCESSFUL,
    JobState.FAILED: base.TaskResultStatus.FAILED,
    JobState.CANCELLED: base.TaskResultStatus.FAILED,
}
_EXCEPTIONS: dict[OutcomeKind | None, str] = {
    OutcomeKind.FAILED: "JobFailed",
    OutcomeKind.TIMED_OUT: "JobTimedOut",
    OutcomeKind.EXPIRED: "JobExpired",
    OutcomeKind.CANCELLED: "JobCancelled",
    OutcomeKind.LOST: "WorkerLost",
}
"""The class to report for each unsuccessful outcome, unless the task raised an exception of its own."""


def enqueue(call: PlannedCall[Any], *, using: str | None = None) -> str:
    """Enqueue ``function.call(...)`` in the current transaction, and return the job's id.

    The function must belong to ``blixard.django.app``. ``using`` is the database of one of the backends, by default
    that of the first. Raises ``InvalidRequest``.
    """
    databases = [backend.database for backend in load_options()]
    if using is not None and using not in databases:
        raise InvalidRequest(f"no backend in TASKS has the database {using!r}, so it has no relay", field="using")
    database = using or databases[0]
    row = outbox.make_call_row(get_app(), call)

    def add(on_commit: outbox.OnCommit | None) -> None:
        add_row(database, *row, on_commit)
        relay_in_test(get_app(), database, row[0])

    return outbox.add_once(row, add)


class Backend(framework.BaseTaskBackend):
    """Enqueues tasks in the current transaction, without contacting Blixard."""

    is_blixard = supports_defer = supports_async_task = supports_get_result = supports_priority = True
    task_class = framework.TASK_CLASS

    def validate_task(self, task: Task) -> None:
        with framework.raise_for_both(framework.InvalidTask):
            super().validate_task(task)

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        self.validate_task(task)
        declared = find_task(f"{task.func.__module__}:{task.func.__qualname__}")
        if declared is None:
            raise framework.InvalidTask(f"A worker cannot import {task.module_path} as a task. Use @task in a module.")
        backend, result = parse_options(self.options), make_result(task, "", args, kwargs)
        options = get_app().options.changed(backend.for_task(task))
        template = JobTemplate(get_app().connection, wrap_task(declared), options)
        job_id, request = outbox.make_row(template, template.bind(result.args, result.kwargs))

        def add(on_commit: outbox.OnCommit | None) -> None:
            row = add_row(backend.database, job_id, request, on_commit)
            set_fields(result, id=job_id, enqueued_at=row.created_at)
            framework.send_signal("task_enqueued", result)
            relay_in_test(get_app(), backend.database, job_id)

        if (found := outbox.add_once((job_id, request), add)) != job_id:
            set_fields(result, id=found, enqueued_at=timezone.now())
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return a task's result. Raises ``blixard.Unavailable`` if it has left the outbox and the server is down."""
        try:
            # The order matters: a row is deleted only after its job exists.
            return self._read_row(check_id(str(result_id))) or self._read_job(str(result_id))
        except (InvalidRequest, JobNotFound) as error:
            raise framework.TaskResultDoesNotExist(result_id) from error

    def check(self, **_: Any) -> Iterator[checks.CheckMessage]:
        if not apps.is_installed("blixard.django"):  # Otherwise the app has registered its checks.
            yield checks.Error("Blixard's task backend has no outbox table.", NOT_INSTALLED, id="blixard.E001")

    def _read_row(self, job_id: str) -> TaskResult | None:
        if (row := get_rows(parse_options(self.options).database).filter(id=job_id).first()) is None:
            return None
        request = outbox.decode_request(row.request)
        task = self._find_task(job_id, request.spec, request.jobs[0].priority)
        result = make_result(task, job_id, *msgspec.json.decode(request.jobs[0].arguments), enqueued_at=row.created_at)
        if row.error is not None:
            error = base.TaskError(exception_class_path="blixard.errors.InvalidRequest", traceback=row.error)
            set_fields(result, status=base.TaskResultStatus.FAILED, errors=[error])
        return result

    def _read_job(self, job_id: str) -> TaskResult:
        client = get_app().client
        job = client.job(job_id)
        task = self._find_task(job_id, job.spec, job.priority)
        arguments = client.get_blob(job.arguments_blob) if job.arguments_blob else job.arguments
        value = client.get_blob(job.result_blob) if job.result_blob else job.result
        started = [attempt for attempt in job.attempts if attempt.started_at is not None]
        outcomes = [(attempt.outcome, attempt.error) for attempt in job.attempts]
        if job.state.is_terminal and (not outcomes or outcomes[-1][0] is not job.outcome):  # It ended while waiting.
            outcomes.append((job.outcome, job.error))
        return make_result(
            task,
            job.id,
            *msgspec.json.decode(arguments),
            status=_STATUSES.get(job.state, base.TaskResultStatus.READY),
            enqueued_at=_to_django_time(job.created_at),
            started_at=_to_django_time(started[0].started_at) if started else None,
            last_attempted_at=_to_django_time(started[-1].started_at) if started else None,
            finished_at=_to_django_time(job.finished_at),
            worker_ids=[attempt.worker for attempt in started],
            errors=[_to_task_error(outcome, error) for outcome, error in outcomes if outcome in _EXCEPTIONS],
            _return_value=None if value is None else msgspec.json.decode(value),
        )

    def _find_task(self, job_id: str, spec: JobSpec, priority: int) -> Task:
        is_own = spec.requirements.app == get_app().name
        task = find_task(spec.payload.function) if is_own and isinstance(spec.payload, FunctionPayload) else None
        if task is None:
            raise framework.TaskResultDoesNotExist(f"{job_id} is not a task of this project")
        task = task.using()  # A copy. Passing the values would validate them against today's settings.
        set_fields(task, backend=self.alias, queue_name=spec.queue, priority=priority)
        return task


def _to_django_time(moment: dt.datetime | None) -> dt.datetime | None:
    return moment if moment is None or settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())


def _to_task_error(outcome: OutcomeKind | None, error: AttemptError | None) -> base.TaskError:
    path = f"blixard.errors.{_EXCEPTIONS[outcome]}"
    if outcome is OutcomeKind.FAILED and error is not None and error.classes:
        path = error.classes[0] if "." in error.classes[0] else f"builtins.{error.classes[0]}"
    text = _EXCEPTIONS[outcome] if error is None else error.traceback or describe_error(error)
    return base.TaskError(exception_class_path=path, traceback=text)
