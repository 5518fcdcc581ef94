"""Runs each inline workflow in its own thread, which pauses where a real workflow's process would exit."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import TypeVar

from blixard.execution.backends.executor.calls import CallOutcome, outcome_from_exception
from blixard.job.current import TEST_CONTEXT
from blixard.job.hooks import finish_middleware
from blixard.job.steps import JobSuspended
from blixard.sdk.replay.attempt import INLINE_HOST

T = TypeVar("T")


class WorkflowThread:
    """Implements ``InlineHost``. With ``replay``, a suspension abandons the thread."""

    def __init__(self, code: Callable[[], CallOutcome], *, replay: bool) -> None:
        self.is_paused = False
        self.replays = replay
        self._runs_steps = True
        self._to_test: queue.SimpleQueue[CallOutcome | Callable[[], None] | None] = queue.SimpleQueue()
        self._resume: queue.SimpleQueue[bool] = queue.SimpleQueue()
        context = copy_context()
        context.run(INLINE_HOST.set, self)
        self._thread = threading.Thread(
            target=lambda: self._to_test.put(context.run(code)), name="blixard inline workflow", daemon=True
        )

    def run(self, *, runs_steps: bool) -> CallOutcome | None:
        """Start or continue the workflow, and return the attempt's outcome, or None if it must start again."""
        self._runs_steps, was_paused, self.is_paused = runs_steps, self.is_paused, False
        if was_paused:
            self._resume.put(True)
        else:
            self._thread.start()
        while callable(message := self._to_test.get()):
            message()
        return message

    def close(self) -> None:
        self._resume.put(False)

    def pause(self, *, in_step: bool) -> bool:
        self.is_paused = is_paused = in_step or not self.replays
        error = JobSuspended() if is_paused else finish_middleware(TEST_CONTEXT.get(), JobSuspended())
        self._to_test.put(outcome_from_exception(error, None))
        return is_paused and self._resume.get()

    def abandon(self, error: BaseException | None) -> None:
        ending = finish_middleware(TEST_CONTEXT.get(), error or JobSuspended())
        self._to_test.put(None if error is None else outcome_from_exception(ending, None))

    def run_step(self, function: Callable[[], T]) -> T:
        if not self._runs_steps:
            return function()
        future: Future[T] = Future()
        context = copy_context()

        def call() -> None:
            try:
                future.set_result(context.run(function))
            except BaseException as error:  # noqa: BLE001 -- raised in the workflow's thread
                future.set_exception(error)

        self._to_test.put(call)
        return future.result()
