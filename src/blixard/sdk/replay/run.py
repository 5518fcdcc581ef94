"""Runs one attempt of a workflow: its code, and then the final wait for its children."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from typing import NoReturn

from blixard.client.blocking import Client
from blixard.domain.job_io.workflow_call import FAILED_PER_PAGE, MAX_AWAITED, FailedChild, WorkflowCall
from blixard.domain.payload import Encoding
from blixard.domain.rules.batch import parent_batch_id
from blixard.domain.rules.workflow_children import unsupported_feature_error
from blixard.errors import BlixardError, JobCancelled, JobError, WorkerLost
from blixard.job.context import begin_replay
from blixard.job.current import TEST_CONTEXT, current_job
from blixard.job.steps import JobSuspended
from blixard.protocol.jobs import JobResult
from blixard.sdk.batch import Batch
from blixard.sdk.connection import CallTemplate, activate_workflow
from blixard.sdk.handle import JobHandle
from blixard.sdk.replay.attempt import Attempt
from blixard.sdk.replay.child_errors import add_cause
from blixard.sdk.replay.children import Children
from blixard.sdk.replay.client import WorkflowClient
from blixard.sdk.replay.failures import Failures, child_failed_error
from blixard.sdk.replay.pipelines import check_unused, submit_returned
from blixard.sdk.results import PARENT_ENDED
from blixard.sdk.submitting.arguments import BoundCall


def run_workflow(code: Callable[[], object], root: str | None, encoding: str = Encoding.JSON) -> object:
    """Call a workflow's code and return the job's result. The executor imports this function by name."""
    run = WorkflowRun(root, Encoding(encoding))
    with run.opened, activate_workflow(run, owns_process=TEST_CONTEXT.get() is None):
        try:
            return run.run(code)
        finally:
            run.attempt.is_over = True


class WorkflowRun:
    """Implements ``ActiveWorkflow`` for one attempt."""

    def __init__(self, root: str | None, encoding: Encoding) -> None:
        self.encoding = encoding
        self.unused: dict[object, str] = {}
        self._causes: dict[str, JobResult] = {}
        """The first cause of each child or map that was cancelled because of a dependency."""
        self._failed: list[FailedChild] = []
        self.attempt = Attempt(begin_replay(current_job()))
        self._calls = calls = WorkflowClient(self.attempt)
        self.opened = Client(lambda: calls)
        self._children = Children(self.attempt, calls, root)
        self._failures = Failures(self._children.after)
        self._threads = 0

    @property
    def client(self) -> Client:
        if threading.active_count() > self._threads or _is_in_loop():
            self.attempt.is_concurrent = True
        return self.opened

    def plan(self, template: CallTemplate, call: BoundCall) -> str:
        return self._children.plan(template, call)

    async def submit(self, ids: Sequence[str]) -> None:
        await self._children.submit(ids)

    async def submit_map(self, template: CallTemplate, arguments: Sequence[bytes]) -> str:
        return await self._children.submit_map(template, arguments)

    async def wait_for_all(self, ids: Sequence[str]) -> None:
        await self.attempt.wait_for_all(ids)
        self._failures.awaited_together.append(ids)

    def refuse(self, feature: str) -> NoReturn:
        raise unsupported_feature_error(feature)

    def receive_error(self, result: JobResult, error: BlixardError) -> BlixardError:
        cause = result
        if isinstance(error, JobCancelled) and result.error is not None and result.error.type == PARENT_ENDED:
            cause = self._find_first_cause(result)
            if cause.error is not None and cause.error.type != PARENT_ENDED:
                error.error_type, error.traceback = cause.error.type, cause.error.traceback
        error = add_cause(error, cause)
        self._failures.received.append((result.id, error))
        return error

    def _find_first_cause(self, result: JobResult) -> JobResult:
        if (key := parent_batch_id(result.id) or result.id) not in self._causes:
            failed = self._failed if any(child.id == result.id for child in self._failed) else self._list_failed()
            cause = self._failures.find_first_cause(failed, result.id)
            self._causes[key] = result if cause is None else self.attempt.read([cause.id])[0]
        return self._causes[key]

    def run(self, code: Callable[[], object]) -> object:
        self._threads = threading.active_count()
        try:
            value = submit_returned(code())
        except BaseException as error:
            is_cancelled = not isinstance(error, Exception | SystemExit) and not self.attempt.replay.is_suspended
            if not is_cancelled:
                self._wait_for_children()
                if (isinstance(error, SystemExit) and not error.code) or self._failures.find_source(error):
                    self._check_children(error)
                if isinstance(error, SystemExit) and not error.code:
                    check_unused(self.unused, has_children=bool(self.attempt.replay.asked))
            raise
        self._wait_for_children()
        self._check_children(None)
        check_unused(self.unused, has_children=bool(self.attempt.replay.asked))
        return self._resolve(value)

    def _wait_for_children(self) -> None:
        """Raise ``JobSuspended`` if the code is suspended or any child is unfinished, or else ``StepChanged``."""
        attempt = self.attempt
        was_suspended, attempt.replay.is_suspended = attempt.replay.is_suspended, False
        self.opened.call(lambda _: self._children.check_unchanged())
        # A job that is suspended but not waiting for children is sleeping or waiting for a signal.
        if attempt.waits_for or not was_suspended:
            was_suspended = attempt.call(WorkflowCall.SUSPEND, attempt.waits_for[:MAX_AWAITED], bool)
        if was_suspended:
            raise JobSuspended

    def _list_failed(self) -> list[FailedChild]:
        failed: list[FailedChild] = []
        while len(page := self.attempt.call(WorkflowCall.FAILURES, len(failed), list[FailedChild])):
            failed += page
            if len(page) < FAILED_PER_PAGE:
                break
        self._failed = failed
        return failed

    def _check_children(self, uncaught: BaseException | None) -> None:
        """Raise ``ChildFailed`` for the first failure that the code has not handled."""
        if (cause := self._failures.find_unhandled(self._list_failed(), self._calls.cancelled, uncaught)) is not None:
            raise child_failed_error(cause, self.attempt.read([cause.id])[0]) from None

    def _resolve(self, value: object) -> object:
        """Replace the handles and batches in a returned value with their results."""
        if type(value) is dict:
            return {key: self._resolve(item) for key, item in value.items()}
        if type(value) is list or type(value) is tuple:
            return type(value)(map(self._resolve, value))
        try:
            if isinstance(value, Batch):
                return list(value.results(ordered=True))
            return value.result() if isinstance(value, JobHandle) else value
        except (JobError, WorkerLost) as error:
            self._check_children(error)
            if isinstance(error, JobCancelled):  # No dependency failed, so the job was skipped by `when("failed")`.
                return None
            raise


def _is_in_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
