"""``chain`` and ``group``, which compose calls into a pipeline that is submitted atomically."""

from __future__ import annotations

import contextlib
import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, TypeVar, cast

from blixard.errors import InvalidRequest
from blixard.sdk.connection import AppConnection, current_workflow
from blixard.sdk.handle import JobHandle
from blixard.sdk.submitting.arguments import BoundCall
from blixard.sdk.template import JobTemplate
from blixard.sdk.transaction import open_transaction

R = TypeVar("R")
S = TypeVar("S")
Handles = list[JobHandle[Any]]
Previous = JobHandle[Any] | Handles
"""The first argument of a step: the previous step's handle, or its list of handles."""


class Pipeline(ABC):
    """A call, group or chain. ``connection`` is None if it contains no calls."""

    def __init__(self, connection: AppConnection | None, first_job: str, description: str) -> None:
        self.connection = connection
        self.first_job = first_job
        self.submitted: Previous | None = None
        """What the latest submission returned."""
        self.handles: Handles = []
        """The handles of all jobs, available after ``submit``."""
        if connection is not None and (workflow := current_workflow()) is not None:
            workflow.unused[self] = f"{description} {first_job}"

    @abstractmethod
    def submit(self) -> Previous: ...

    @abstractmethod
    def plan(self, previous: Previous | None, after: Handles, handles: Handles) -> Previous:
        """Submit the jobs to run after ``previous`` and ``after``, append them to ``handles``, and return the last."""

    def _submit_atomically(self, previous: Previous | None) -> Any:  # Each subclass declares the type.
        _mark_used([self])
        handles: Handles = []
        is_several = not isinstance(self, PlannedCall)
        with open_transaction(self.connection) if self.connection and is_several else contextlib.nullcontext():
            last = self.plan(previous, [], handles)
        self.handles, self.submitted = handles, last
        return last


class PlannedCall(Pipeline, Generic[R]):
    """A call that has not been submitted yet, as returned by ``f.call(1, size=2)``. It has a copy of the arguments."""

    def __init__(
        self,
        template: JobTemplate,
        get_submit: Callable[[Handles], Callable[..., JobHandle[R]]],
        args: tuple[object, ...],
        kwargs: dict[str, object],
    ) -> None:
        super().__init__(template.connection, template.name, "a call of")
        self._template = template
        self._get_submit = get_submit
        memo: dict[int, object] = {}
        self._args = [_copy_argument(value, memo) for value in args]
        self._kwargs = {key: _copy_argument(value, memo) for key, value in kwargs.items()}

    def submit(self) -> JobHandle[R]:
        """Submit the call with its own arguments."""
        return cast("JobHandle[R]", self._submit_atomically(None))

    def bind(self) -> tuple[JobTemplate, BoundCall]:
        """Encode the call for an outbox. Raises ``InvalidRequest``."""
        _mark_used([self])
        return self._template, self._template.bind(self._args, self._kwargs)

    def submit_after(self, previous: Previous) -> JobHandle[R]:
        """Submit the call with the results of the previous step as its first argument."""
        return cast("JobHandle[R]", self._submit_atomically(previous))

    def plan(self, previous: Previous | None, after: Handles, handles: Handles) -> Previous:
        args = self._args if previous is None else [previous, *self._args]
        handles.append(self._get_submit(after)(*args, **self._kwargs))
        return handles[-1]


class Group(Pipeline, Generic[R]):
    """Calls and chains that run in parallel."""

    def __init__(self, calls: Sequence[PlannedCall[R] | Chain]) -> None:
        super().__init__(*_adopt(calls), "the group that starts with")
        self._calls = calls

    def submit(self) -> list[JobHandle[R]]:
        """Submit all calls atomically and return their handles in order. A chain contributes its last handle."""
        return cast("list[JobHandle[R]]", self._submit_atomically(None))

    def submit_after(self, previous: Previous) -> list[JobHandle[R]]:
        """Submit all calls atomically, each with the previous step's result as its first argument."""
        return cast("list[JobHandle[R]]", self._submit_atomically(previous))

    def then(self, call: PlannedCall[Any] | Chain) -> Chain:  # The result type is irrelevant.
        """Add a call that takes the list of all results as its first argument."""
        return Chain([self, call])

    def plan(self, previous: Previous | None, after: Handles, handles: Handles) -> Previous:
        return cast("Handles", [call.plan(previous, after, handles) for call in self._calls])


class Chain(Pipeline):
    """Steps that run in sequence. Each receives the previous step's result as its first argument."""

    def __init__(self, steps: Sequence[Step]) -> None:
        if not steps:
            raise InvalidRequest("there is nothing to run", field="steps", hint="pass at least one f.call(…)")
        super().__init__(*_adopt(steps), "the chain that starts with")
        self._steps: list[Step] = []
        for step in steps:
            self._steps += step._steps if isinstance(step, Chain) else [step]  # noqa: SLF001 -- same class

    def then(self, call: Step) -> Chain:
        """Return a new chain with ``call`` appended."""
        return Chain([self, call])

    def submit(self) -> JobHandle[Any]:
        """Submit all steps atomically and return the last one's handle. Raises ``InvalidRequest`` if it is a group."""
        return cast("JobHandle[Any]", self._submit_atomically(None))

    def plan(self, previous: Previous | None, after: Handles, handles: Handles) -> Previous:
        if isinstance(self._steps[-1], Group):
            raise InvalidRequest(
                "the last step is a group, which has several results",
                field="chain",
                hint="add a call after the group: .then(f.call())",
            )
        for step in self._steps:
            last = step.plan(previous, after, handles)
            if step.connection is not None:
                after = []
            elif previous:  # An empty group has no results that would make the next step wait.
                after = previous if isinstance(previous, list) else [previous]
            previous = last
        return handles[-1]


Step = PlannedCall[Any] | Group[Any] | Chain


def chain(*steps: Step | Iterable[Step]) -> Chain:
    """Return a pipeline that runs calls (``f.call(1)``) and groups in sequence.

    The steps may also be passed as a single iterable. Raises ``InvalidRequest`` if there are none, or if they belong to
    different apps.
    """
    return Chain(_as_list(steps))


def group(*calls: PlannedCall[R] | Chain | Iterable[PlannedCall[R] | Chain]) -> Group[R]:
    """Return a pipeline that runs calls and chains in parallel.

    The calls may also be passed as a single iterable: ``group(f.call(n) for n in range(5))``. Raises ``InvalidRequest``
    if they belong to different apps.
    """
    return Group(_as_list(calls))


def _as_list(items: Sequence[S | Iterable[S]]) -> list[S]:
    """Return the steps as a list, whether they were passed individually or as one iterable."""
    if len(items) == 1 and isinstance(items[0], Iterable):
        return list(items[0])
    return list(cast("Sequence[S]", items))


def _adopt(steps: Sequence[Step]) -> tuple[AppConnection | None, str]:
    """Make the steps part of a larger pipeline, and return their connection and the name of their first job."""
    for step in steps:
        if not isinstance(step, Pipeline):
            raise InvalidRequest(
                f"{step!r} is not a call", field="steps", hint="pass f.call(…), not f.submit(…) or f(…)"
            )
    _mark_used(steps)
    filled = [step for step in steps if step.connection is not None]
    if any(step.connection is not filled[0].connection for step in filled):
        raise InvalidRequest("the calls belong to different apps", field="steps")
    return (filled[0].connection, filled[0].first_job) if filled else (None, "")


def _mark_used(steps: Sequence[Pipeline]) -> None:
    if (workflow := current_workflow()) is not None:
        for step in steps:
            workflow.unused.pop(step, None)


def _copy_argument(value: object, memo: dict[int, object]) -> object:
    try:
        return copy.deepcopy(value, memo)
    except Exception:  # noqa: BLE001 -- a user's type may raise anything; the submission reports what it cannot encode
        memo.clear()  # It may hold incomplete copies.
        return value
