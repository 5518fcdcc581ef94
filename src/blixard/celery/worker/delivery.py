"""Runs one message. Celery's tracer and request implement retries, canvas, results, signals and acknowledgements."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from pathlib import Path

from billiard.einfo import ExceptionInfo
from celery import Task, signals, states
from celery.app import trace
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celery.utils.log import worker_logger
from celery.utils.time import rate
from celery.worker import WorkController, state, strategy
from celery.worker.request import Request

from blixard.celery import chords
from blixard.celery.broker import find_job, parse_url
from blixard.celery.history import History, Requeued, Waiting
from blixard.celery.messages import decode_message, make_job_id
from blixard.celery.requests import make_request, report_invalid
from blixard.celery.sending import REPEATS_SINCE
from blixard.celery.worker.handover import USE_NATIVE_WORKER
from blixard.celery.worker.history import load_history, record_start
from blixard.celery.worker.shared import RevocationFile, take_turn
from blixard.celery.worker.time_limits import hard_limit, soft_limit
from blixard.domain.job_io.job_call import CallKind
from blixard.domain.rules.limits import MAX_RETRIES
from blixard.errors import NotSupportedHere
from blixard.execution.backends.installed.job import CURRENT
from blixard.job.current import current_job


def has_own_strategy(task: Task) -> bool:
    return task.Strategy not in ("celery.worker.strategy:default", strategy.default)


def is_batched(task: Task) -> bool:
    """Return whether a task comes from celery-batches. Without its strategy, it would get the wrong arguments."""
    return any(base.__module__.partition(".")[0] == "celery_batches" for base in type(task).__mro__)


def _check_strategy(task: Task) -> None:
    if is_batched(task):
        raise NotSupportedHere(f"{task.name} has its own Strategy; {USE_NATIVE_WORKER}")


class TaskRunner:
    def __init__(self, worker: WorkController, directory: Path) -> None:
        self._worker = worker
        self._directory = directory
        self._revocations = RevocationFile(directory)
        self._max_lost = parse_url(worker.app.conf.broker_read_url).max_lost
        worker.app.tasks[chords.UNLOCK_TASK].acks_late = True  # Otherwise a crash would leave its chord unfinished.

    def run(self, text: str) -> str | None:
        """Return the task's result as Celery logs it, or raise its error."""
        try:
            history = load_history(current_job())
            request = self._receive(text, history)
            return _Delivery(self._worker, self._directory, request, history, self._max_lost).run()
        except Exception as error:
            vars(error)["__blixard_reported__"] = True  # Error trackers have their own integration with Celery.
            raise

    def _receive(self, text: str, history: History) -> Request:
        job = CURRENT.get()
        assert job is not None
        try:
            message = decode_message(self._worker.app, text, job.task.queue)
        except Exception as error:
            worker_logger.error("Cannot run job %s: %s", current_job().id, error)
            raise
        message.delivery_info["redelivered"] = history.is_redelivered
        try:
            request = make_request(self._worker, message)
            _check_strategy(request.task)
            request.request_dict.update(message.payload[2] or {}, is_eager=False)
        except Exception as error:
            report_invalid(self._worker, message, error)
            raise
        self._revocations.apply(request.id)
        if message.properties.get("revoked"):
            state.revoked.add(request.id)
        return request


class _Delivery:
    def __init__(
        self, worker: WorkController, directory: Path, request: Request, history: History, max_lost: int | None
    ) -> None:
        self._max_lost = max_lost
        self._worker = worker
        self._directory = directory
        self._request = request
        self._task = request.task
        self._history = history
        self._is_requeued = False
        request.on_reject = self._on_reject
        # As in Celery, only this pool has time limits, and tells a crashed task from a crashed worker.
        self._is_prefork = worker.blixard_pool == "prefork"
        hard, soft = request.time_limits
        self._hard_limit = hard or self._task.time_limit or worker.time_limit
        self._soft_limit = soft or self._task.soft_time_limit or worker.soft_time_limit

    def run(self) -> str | None:
        request = self._request
        history = self._history
        REPEATS_SINCE.set(chords.find_repeats_since(self._task.name, request.kwargs, history))
        if history.crash and self._is_prefork:
            if self._hard_limit and history.crash.seconds >= self._hard_limit:
                self._accept()
                request.on_timeout(False, self._hard_limit)
                raise self._conclude(TimeLimitExceeded(self._hard_limit))
            return self._report_loss(history.crash.message)
        if self._task.acks_late:
            self._check_losses()
            current_job().tell(CallKind.STRICT, None)  # Another worker repeats it if the lease expires.
        if request.revoked():
            raise TaskRevokedError("expired" if request.maybe_expire() else "revoked")
        if history.reserved_at is None:
            self._announce()
        if self._task.rate_limit and not self._worker.disable_rate_limits:
            self._wait_for_turn(rate(self._task.rate_limit))
        if not self._task.acks_late and not record_start(current_job(), history):
            return self._report_loss("the worker stopped during the task, which does not have acks_late")
        if self._task.acks_late and request.request_dict.get("chord"):
            # This turns off ``JobInterrupted``, after which Celery would delete a chord whose body it has not sent.
            current_job().cancelled()
            chords.protect(self._task, Context(request.request_dict), history)
        return self._execute()

    def _check_losses(self) -> None:
        """Delay or fail a task with ``acks_late`` whose worker was lost. Without prefork, a crash counts as that."""
        crash = self._history.crash
        if crash is None and not self._exceeds_max_lost(self._history.losses):
            return
        if self._get_stored_state() != states.SUCCESS:
            error = WorkerLostError(f"Worker exited prematurely: {crash.message if crash else 'it was lost'}.")
            self._is_requeued = True
            raise self._conclude(error)

    def _exceeds_max_lost(self, losses: int) -> bool:
        return self._max_lost is not None and losses > self._max_lost

    def _get_stored_state(self) -> str | None:
        backend = self._task.backend
        return None if isinstance(backend, DisabledBackend) else str(backend.get_state(self._request.id))

    def _announce(self) -> None:
        request = self._request
        if strategy.logger.isEnabledFor(logging.INFO):
            fields = {"id": request.id, "name": request.name, "eta": request.eta}
            fields |= {"args": request.argsrepr, "kwargs": request.kwargsrepr}
            strategy.logger.info(trace.LOG_RECEIVED, fields, extra={"data": fields})
        signals.task_received.send(sender=self._worker.consumer, request=request)

    def _wait_for_turn(self, per_second: float) -> None:
        if per_second:
            turn = take_turn(self._directory, self._task.name, 1 / per_second, time.time(), self._history.reserved_at)
            if not turn.is_granted:
                raise Waiting(turn.seconds, f"waiting for the rate limit of {self._task.rate_limit}")
            time.sleep(turn.seconds)

    def _execute(self) -> str | None:
        request = self._request
        self._accept()
        try:
            with self._limit_time():
                value, problem, runtime, text = trace.trace_task(
                    self._task, request.id, request.args, request.kwargs, request.request_dict, app=request.app
                )
        except (SystemExit, KeyboardInterrupt) as error:
            return self._report_loss(f"the task raised {error!r}")
        except Exception as error:  # noqa: BLE001 -- raised outside the task's body, for example by a handler
            request.on_failure(ExceptionInfo())
            raise self._conclude(error) from None
        request.on_success((bool(problem), value if problem else text, runtime))
        if problem is None:
            return None if text is None else str(text)
        if problem.state == states.RETRY:
            return f"{problem.retval} (job {self._make_retry_id()})"
        if problem.state == states.IGNORED:
            return "ignored or replaced"
        raise self._conclude(problem.retval)

    def _limit_time(self) -> contextlib.ExitStack:
        with contextlib.ExitStack() as limits:
            if self._is_prefork and self._hard_limit:
                limits.enter_context(hard_limit(self._hard_limit))
            if self._is_prefork and self._soft_limit:
                limits.enter_context(soft_limit(self._request, self._soft_limit))
            return limits.pop_all()

    def _accept(self) -> None:
        self._request.on_accepted(os.getpid(), time.monotonic())

    def _report_loss(self, reason: str) -> str:
        """Let Celery fail or requeue an interrupted task, unless only the report of its end was lost."""
        error = WorkerLostError(f"Worker exited prematurely: {reason}.")
        stored = self._get_stored_state()
        if stored == states.SUCCESS and self._task.acks_late and self._request.request_dict.get("chord"):
            raise Requeued(self._history.crash_delay, repr(error))  # The chord may not have counted it.
        if stored == states.SUCCESS or find_job(self._make_retry_id()):
            return "finished before its worker was lost"
        if stored != states.FAILURE or self._task.acks_late:
            self._accept()
            self._request.on_failure(_capture(error))
        raise self._conclude(error)

    def _make_retry_id(self) -> str:
        return make_job_id(self._request.id, (self._request.request_dict.get("retries") or 0) + 1)

    def _on_reject(self, _logger: object, _errors: object, requeue: bool) -> None:
        self._is_requeued = requeue

    def _conclude(self, error: Exception) -> Exception:
        """Return the exception that ends the attempt of a task that has failed or was rejected."""
        if not self._is_requeued:
            return error
        history = self._history
        is_lost = isinstance(error, WorkerLostError)
        if history.failures < MAX_RETRIES - 1 and not (is_lost and self._exceeds_max_lost(history.losses + 1)):
            return Requeued(history.crash_delay if is_lost else 0, repr(error))
        # The request would requeue the task again instead of storing its failure.
        worker_logger.error("Task %s[%s] was requeued too often: %r", self._task.name, self._request.id, error)
        context = Context(self._request.request_dict)
        self._task.backend.mark_as_failure(
            self._request.id, error, request=context, store_result=self._request.store_errors
        )
        return error


def _capture(error: Exception) -> ExceptionInfo:
    try:
        raise error
    except type(error):
        return ExceptionInfo()
