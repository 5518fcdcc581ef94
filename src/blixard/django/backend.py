"""The backend for Django's task framework."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator
from typing import Any  # Tasks have any signature.

import msgspec
from django.apps import apps
from django.core import checks
from django.utils import timezone

from blixard.client.results import describe_error
from blixard.django import framework
from blixard.django.attempts import wrap_task
from blixard.django.database import NOT_INSTALLED, add_row, get_rows
from blixard.django.framework import Task, TaskResult, base, make_result, set_fields
from blixard.django.options import load_options, parse_options
from blixard.django.project import find_task, get_app
from blixard.django.task_header import make_headers, restore_task, to_django_time
from blixard.django.testing import relay_in_test
from blixard.domain.identifiers.ids import check_id
from blixard.domain.job import NewJob
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest, JobNotFound
from blixard.protocol.jobs import JobDetail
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
        call, now = template.bind(result.args, result.kwargs), timezone.now()
        headers = call.headers | make_headers(task, declared, now)
        job_id, request = outbox.make_row(template, msgspec.structs.replace(call, headers=headers))

        def add(on_commit: outbox.OnCommit | None) -> None:
            add_row(backend.database, job_id, request, on_commit)
            set_fields(result, id=job_id, enqueued_at=now)
            framework.send_signal("task_enqueued", result)
            relay_in_test(get_app(), backend.database, job_id)

        if (found := outbox.add_once((job_id, request), add)) != job_id:
            set_fields(result, id=found, enqueued_at=now)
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
        (job,) = request.jobs
        task, enqueued_at = self._find_task(job_id, request.spec, job)
        result = make_result(
            task, job_id, *msgspec.json.decode(job.arguments), enqueued_at=enqueued_at or row.created_at
        )
        if row.error is not None:
            error = base.TaskError(exception_class_path="blixard.errors.InvalidRequest", traceback=row.error)
            set_fields(result, status=base.TaskResultStatus.FAILED, errors=[error])
        return result

    def _read_job(self, job_id: str) -> TaskResult:
        client = get_app().client
        job = client.job(job_id)
        task, enqueued_at = self._find_task(job_id, job.spec, job)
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
            enqueued_at=enqueued_at or to_django_time(job.created_at),
            started_at=to_django_time(started[0].started_at) if started else None,
            last_attempted_at=to_django_time(started[-1].started_at) if started else None,
            finished_at=to_django_time(job.finished_at),
            worker_ids=[attempt.worker for attempt in started],
            errors=[_to_task_error(outcome, error) for outcome, error in outcomes if outcome in _EXCEPTIONS],
            _return_value=None if value is None else msgspec.json.decode(value),
        )

    def _find_task(self, job_id: str, spec: JobSpec, job: NewJob | JobDetail) -> tuple[Task, dt.datetime | None]:
        """Return a job's task, with the queue and priority that the job has now, and its header's time."""
        is_own = spec.requirements.app == get_app().name
        task = find_task(spec.payload.function) if is_own and isinstance(spec.payload, FunctionPayload) else None
        if task is None:
            raise framework.TaskResultDoesNotExist(f"{job_id} is not a task of this project")
        task, enqueued_at = restore_task(task, job.headers)
        backend = self.alias if enqueued_at is None else task.backend
        set_fields(task, backend=backend, queue_name=spec.queue, priority=job.priority)
        return task, enqueued_at


def _to_task_error(outcome: OutcomeKind | None, error: AttemptError | None) -> base.TaskError:
    path = f"blixard.errors.{_EXCEPTIONS[outcome]}"
    if outcome is OutcomeKind.FAILED and error is not None and error.classes:
        path = error.classes[0] if "." in error.classes[0] else f"builtins.{error.classes[0]}"
    elif outcome is OutcomeKind.FAILED and error is not None and error.type == "SystemExit":  # It has no classes.
        path = "builtins.SystemExit"
    text = _EXCEPTIONS[outcome] if error is None else error.traceback or describe_error(error)
    return base.TaskError(exception_class_path=path, traceback=text)
