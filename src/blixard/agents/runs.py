"""Keeps a replay from taking one agent run for another, although an ordinary job's tasks may change their order."""

from __future__ import annotations

import asyncio
import threading
import weakref
from dataclasses import dataclass, field

from blixard.domain.values.pydantic_models import is_model_class
from blixard.errors import InvalidRequest
from blixard.job import context
from blixard.job.advice import NonRetryable
from blixard.job.callers import is_own_caller, is_own_task
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint
from blixard.job.steps import Steps
from blixard.sdk.connection import current_workflow

RUN_ID_HINT = "pass each run its own run_id that is the same in every attempt, such as a customer's id"


class AmbiguousRun(InvalidRequest, NonRetryable):
    """A replay could take this run for another one. A retry is a replay too, so the job is not retried."""


def get_steps() -> Steps:
    return context.get_steps(current_job())


def _is_journaled() -> bool:
    """Return whether a replay keeps the order of the tasks here."""
    return current_workflow() is not None and not get_steps().is_inside_step


def _find_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # The run is synchronous.
        return None


def _get_task() -> weakref.ref[object]:
    """Refer to the current task or thread weakly, since a task's context would keep the attempt alive."""
    return weakref.ref(_find_task() or threading.current_thread())


def _is_own() -> bool:
    return is_own_caller() if _find_task() is None else is_own_task()


@dataclass
class Run:
    """An agent run. It is created in the task of the run's caller."""

    task: weakref.ref[object] = field(default_factory=_get_task)
    is_own: bool = field(default_factory=_is_own)
    """Whether that task awaits the job's function. Only that task exists once per attempt."""
    has_default_id: bool = False
    key: str | None = None

    def describe_caller(self, deps: object) -> str | None:
        """Return a digest of ``deps``, unless the run is certain to be the same one in a replay."""
        if not self.has_default_id or _is_journaled() or self.is_own:
            return None

        def list_attributes(value: object) -> object:
            """Leave out the state of clients and other objects within ``deps``, which varies between attempts."""
            return getattr(value, "__dict__", "") if value is deps or is_model_class(type(value)) else ""

        return Fingerprint((current_job().id, deps), list_attributes).digest


class Callers:
    """The task that has started the runs with each identity, in a job or in one execution of an agent's step."""

    def __init__(self) -> None:
        self._tasks: dict[object, weakref.ref[object]] = {}

    def claim(self, identity: object, run: Run, description: str) -> None:
        """Raise ``AmbiguousRun`` if another task has started a run with this identity."""
        if not _is_journaled() and self._tasks.setdefault(identity, run.task) != run.task:
            message = f"{description} started in different tasks, so a replay could exchange their results"
            raise AmbiguousRun(message, field="run_id", hint=RUN_ID_HINT)
