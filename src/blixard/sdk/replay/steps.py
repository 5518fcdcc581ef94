"""The steps, sleeps and signal waits of a workflow. Each is a command in its journal."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import partial
from typing import Any  # Steps take and return arbitrary values.

import msgspec

from blixard.domain.job_io.job_call import ChildRequest
from blixard.domain.job_io.workflow_call import Suspension, WorkflowCall
from blixard.domain.step import StepAnswer, StepKind, StepRecord
from blixard.errors import BlixardError, StepChanged
from blixard.job.step_records import StepRecords
from blixard.job.steps import JobSuspended, StepBody, Steps
from blixard.sdk.replay.attempt import IN_STEP
from blixard.sdk.replay.children import Children
from blixard.sdk.replay.journal import Observation
from blixard.sdk.replay.scheduler import WorkflowScheduler, block
from blixard.sdk.replay.waits import Wait, find_line

_METHODS = {StepKind.STEP: "step({!r})", StepKind.SLEEP: "sleep()", StepKind.WAIT: "wait_for({!r})"}


class _JournaledRecords(StepRecords):
    """Also knows the steps that started without storing anything, and leaves changed names to the gate."""

    def __init__(self, scheduler: WorkflowScheduler) -> None:
        super().__init__(scheduler.attempt.calls, scheduler.attempt.job.id)
        self._journal = scheduler.journal
        for record in self._journal.steps.values():
            self._add(msgspec.structs.replace(record, state="new"))

    def _match_position(self, call: StepRecord) -> StepRecord:
        for position in () if IN_STEP.get() else sorted(self._journal.steps.keys() - self._used):
            record = self._records[position]
            # What followed a failure, such as step("report", send, "failed"), has no result for the retry's path.
            is_stale = _key(record) in self._journal.waived and _key(record) not in self._journal.owed
            if (record.kind, record.name) == (call.kind, call.name) and not is_stale:
                return record
        return msgspec.structs.replace(call, position=max(self._used | self._records.keys()) + 1)


class WorkflowSteps(Steps):
    """Calls inside a step are not journaled, since a replay skips them."""

    def __init__(self, scheduler: WorkflowScheduler, children: Children) -> None:
        super().__init__(scheduler.attempt.calls, scheduler.attempt.job.id)
        self._scheduler = scheduler
        self._attempt = scheduler.attempt
        self._journal = scheduler.journal
        self._children = children

    def _load_records(self) -> StepRecords:
        return _JournaledRecords(self._scheduler)

    def submit(self, request: ChildRequest) -> str:
        return block(self.submit_async(request))

    async def submit_async(self, request: ChildRequest) -> str:
        return await self._children.submit_inheriting(request, partial(Steps.submit, self, request))

    def step(self, name: str, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        host = self._attempt.host
        if host is None or threading.current_thread() is not self._attempt.thread:
            return super().step(name, function, args, kwargs)
        return super().step(name, lambda *_, **__: host.run_step(partial(function, *args, **kwargs)), args, kwargs)

    async def _command(self, kind: StepKind, name: str, arguments: object = None) -> StepRecord:
        self._attempt.check_running()
        try:
            record = self._records.match(kind, name, arguments)
        except StepChanged as error:
            self._attempt.exit(StepChanged(error.message + find_line(), hint=error.hint))
        await self._scheduler.command(_key(record), _METHODS[kind].format(name), step=record)
        return record

    def _pause(self, kind: StepKind, name: str, seconds: float | None) -> StepAnswer:
        if IN_STEP.get():
            return super()._pause(kind, name, seconds)
        record = block(self._command(kind, name))
        pause = record.position, lambda: self._check_pause(record, seconds).is_over
        block(self._scheduler.wait(Wait(_key(record), f"waits in {_METHODS[kind].format(name)}", pause=pause)))
        return self._check_pause(record, seconds)

    async def _run(self, name: str, arguments: object, body: StepBody, *, is_async: bool) -> bytes | Exception:
        if IN_STEP.get():
            return await super()._run(name, arguments, body, is_async=is_async)
        work = self._run_journaled(name, arguments, body, is_async=is_async)
        return await work if is_async else block(work)

    async def _run_journaled(
        self, name: str, arguments: object, body: StepBody, *, is_async: bool
    ) -> bytes | Exception:
        record = await self._command(StepKind.STEP, name, arguments)
        key, action = _key(record), f"runs step({name!r})"
        has_failed = self._journal.find_position(f"failed {key}") is not None
        if has_failed and record.state == "retried":
            record = msgspec.structs.replace(record, state="failed")
        outcome = await self._records.load(record, self._ask_blocking)
        run = partial(self._run_body, record, body)
        if is_async:
            outcome = await self._await_turn(Wait(key, action, key), outcome, run)
        elif outcome is None:
            if not has_failed:
                await self._scheduler.prepare_effect(action)
            outcome = await run()
        if isinstance(outcome, Exception):
            if self._journal.replay(f"failed {key}") is None:
                await self._scheduler.pass_gate(action)
                self._journal.observe(f"failed {key}", Observation(key, [key]))
            self._scheduler.sources[id(outcome)] = outcome, key
        return outcome

    async def _await_turn(
        self, wait: Wait, stored: bytes | Exception | None, run: Callable[[], Coroutine[None, None, bytes | Exception]]
    ) -> bytes | Exception:
        """Run a step in its own task, so that its caller continues at the same point whether or not it is replayed."""
        scheduler, context = self._scheduler, copy_context()
        context.run(IN_STEP.set, True)
        stopped = Wait(f"cancelled {wait.key}", wait.action, ended_at=0)
        task: asyncio.Task[bytes | Exception] | None = None

        def start() -> None:
            nonlocal task
            stopped.ended_at = None
            task = context.run(asyncio.create_task, run())
            scheduler.step_tasks[task] = wait
            task.add_done_callback(scheduler.step_tasks.pop)
            task.add_done_callback(lambda _: scheduler.finish(wait), context=context)
            task.add_done_callback(lambda _: scheduler.finish(stopped))

        wait.start, wait.ended_at = (start, None) if stored is None else (None, 0)
        try:
            await scheduler.wait(wait)
        except asyncio.CancelledError:
            if task is not None and not task.cancelling():
                task.cancel()
            await scheduler.wait(stopped)
            raise
        if stored is not None:
            return stored
        if task is not None:
            return task.result()
        scheduler.repeating_steps.add(wait.key)
        try:
            return await run()
        finally:
            scheduler.repeating_steps.remove(wait.key)

    async def _run_body(self, record: StepRecord, body: StepBody) -> bytes | Exception:
        with self._attempt.lock:
            self._attempt.check_running()
            self._scheduler.running_steps[_key(record)] = threading.current_thread()
        token = IN_STEP.set(True)
        try:
            return await self._execute(record, body, self._ask_blocking)
        except BlixardError as error:  # The result was rejected.
            return error
        except JobSuspended as suspended:  # The step itself sleeps, so it starts again afterwards.
            self._attempt.ask(WorkflowCall.SUSPEND, Suspension(steps=list(suspended.args)))
            self._attempt.exit(suspended)
        finally:
            IN_STEP.reset(token)
            self._scheduler.end_step(_key(record))


def _key(record: StepRecord) -> str:
    return f"step {record.position}"
