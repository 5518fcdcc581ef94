"""Keeps new code from silently repeating the work of a workflow's earlier code."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NoReturn

import msgspec

from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.job_io.workflow_call import ChildRoute, EntryKind, WorkflowCall
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.batch import is_batch_id
from blixard.domain.state_machine import REOPENABLE
from blixard.domain.step import StepKind
from blixard.errors import StepChanged
from blixard.job.hooks import find_hooks
from blixard.protocol.jobs import BatchView
from blixard.sdk.replay.attempt import Attempt
from blixard.sdk.replay.functions import find_function, find_shape, reshape_call
from blixard.sdk.replay.journal import ENDING, CallShape, Journal
from blixard.sdk.replay.notices import MAX_NAMES, describe_child
from blixard.sdk.replay.waits import find_line


class _EarlierCall(msgspec.Struct, frozen=True):
    description: str
    function: Callable[..., object] | None
    """None if the present code no longer has it."""
    shape: CallShape | None
    values: set[str]
    """The scalars in its arguments. Empty if they cannot be compared."""
    has_work: bool
    """Whether any of its jobs has completed or still may."""


class ChangedCode:
    """Compares an attempt's new calls with the commands that it has skipped. Keys are those of the journal."""

    def __init__(self, attempt: Attempt, journal: Journal) -> None:
        self._attempt = attempt
        self._journal = journal
        self._is_active = bool(journal.skipped)
        self._tolerated = journal.skipped.keys() - journal.replacements.ahead if attempt.calls.age.is_old else set()
        """The calls that a deploy changed while ``strict_replay`` may have been off, as it was by default."""
        self._has_warned = False
        self._calls: dict[str, _EarlierCall] = {}
        self._children: dict[str, dict[str, str]] = {}
        """By job name, the keys and ids of the children from before the change."""
        for key, command in (journal.skipped | journal.waived).items() if self._is_active else ():
            if (job_id := journal.child_ids.get(key, key)) in attempt.known:
                self._children.setdefault(command.call, {})[key] = job_id

    def iter_spellings(
        self, name: str, function: str, calls: Sequence[bytes]
    ) -> Iterator[tuple[CallShape, list[bytes]]]:
        """Yield equivalent forms of the encoded calls, in the shapes that earlier code used for this job name."""
        unrepeated = (job_id for job_id in self._children.get(name, {}).values() if job_id not in self._attempt.asked)
        earlier = (self._fetch_call(job_id).shape for job_id in itertools.islice(unrepeated, MAX_NAMES))
        for shape in itertools.chain(list(self._journal.shapes.get(name, ())), earlier):
            if shape is not None and shape != find_shape(calls[0]) and (target := find_function(function)):
                reshaped = [data for call in calls if (data := reshape_call(target, call, shape))]
                if len(reshaped) == len(calls):
                    yield shape, reshaped

    def check_child(self, key: str, function: str, arguments: bytes, action: str, along: Collection[str] = ()) -> None:
        """Exit if a new child may be an earlier one with other arguments or under another name.

        ``arguments`` is empty for a map. ``along`` holds the keys that are submitted together with this one.
        """
        if not self._needs_check(key):
            return
        target = find_function(function)
        values = _list_values(arguments)
        for call in self._iter_unconfirmed(along):
            is_similar = not values or not call.values or not values.isdisjoint(call.values)
            if call.has_work and (call.function is None or (call.function is target and is_similar)):
                self._refuse(key, f"{action}{find_line()}, which may repeat the work of {call.description}")

    def check_enqueue(self, key: str, call: str) -> None:
        """Exit if the earlier code has enqueued the same function with other arguments."""
        journal = self._journal
        for earlier in journal.enqueued if self._needs_check(key) else ():
            if self._is_unconfirmed(earlier) and journal.skipped[earlier].call == call:
                self._refuse(key, f"calls {call} with other arguments{find_line()}, which may repeat that job")

    def check_replaced(self) -> None:
        """Exit if the code has ended without reusing work in whose place it made another call.

        Until now, that call may have been an insertion.
        """
        replacements = self._journal.replacements
        replacements.end()
        for key, call in () if self._attempt.calls.age.is_old else replacements.found.items():
            if self._is_unconfirmed(key) and (work := self._describe_work(key)):
                self._refuse(ENDING, f"has called {call} in place of {work}, and may have repeated that work")

    def _needs_check(self, key: str) -> bool:
        journal = self._journal
        is_known = key in journal.accepted or key in journal.owed or key in journal.skipped
        return bool(journal.unconfirmed) and not is_known

    def _refuse(self, key: str, action: str) -> NoReturn:
        self._journal.record_refusal(key)
        hint = (
            f"restore the earlier call, or run `blixard retry --new-code {self._attempt.job.id}` with this "
            f"code to accept that it does not reuse {self._describe_skipped()}"
        )
        self._attempt.exit(StepChanged(f"the new code {action}", hint=hint))

    @functools.cached_property
    def _is_strict(self) -> bool:
        return find_hooks(find_function(self._attempt.workflow.function)).strict_replay

    def _is_unconfirmed(self, key: str) -> bool:
        cause = self._journal.unconfirmed.get(key)
        return cause is not None and (cause is EntryKind.NEW_CODE or (self._is_strict and key not in self._tolerated))

    def _iter_unconfirmed(self, excluded: Collection[str]) -> Iterator[_EarlierCall]:
        for key in list(self._journal.unconfirmed):
            job_id = self._journal.child_ids.get(key, key)
            if self._is_unconfirmed(key) and job_id in self._attempt.known and key not in excluded:
                yield self._fetch_call(job_id)

    def warn_before_new_call(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            self.update_warning()

    def update_warning(self) -> None:
        """Warn about the work that the new code has not reused, or withdraw that warning if there is none."""
        if not self._is_active:
            return
        if calls := self._describe_skipped():
            text = f"the new code has not reused {calls}; a renamed or changed call does that work again"
            self._attempt.reporter.warn(WarningTopic.NEW_CODE, text)
        else:
            self._attempt.reporter.store_warning(WarningTopic.NEW_CODE, "")

    def _describe_skipped(self) -> str:
        calls: dict[str, None] = {}
        for description in itertools.islice(self._iter_skipped_work(), MAX_NAMES * MAX_NAMES):
            if len(calls) == MAX_NAMES:
                return f"{', '.join(calls)} and others"
            calls[description] = None
        return ", ".join(calls)

    def _iter_skipped_work(self) -> Iterator[str]:
        journal = self._journal
        for key, command in list(journal.skipped.items()):
            is_wait = command.step is not None and command.step.kind is StepKind.WAIT
            if work := self._describe_work(key):
                yield work
            elif is_wait and key not in journal.ever_failed and journal.find_position(key) is not None:
                yield command.call

    def _describe_work(self, key: str) -> str | None:
        """Describe a skipped command if it is a child, step or enqueue that has had an effect, or still may."""
        journal = self._journal
        command, job_id = journal.skipped[key], journal.child_ids.get(key, key)
        if job_id in self._attempt.known:
            return call.description if (call := self._fetch_call(job_id)).has_work else None
        is_step = command.step is not None and command.step.kind is StepKind.STEP
        return command.call if key in journal.enqueued or (is_step and key not in journal.ever_failed) else None

    def _fetch_call(self, job_id: str) -> _EarlierCall:
        if job_id not in self._calls:
            detail = self._attempt.fetch_detail(job_id)
            assert isinstance(detail.spec.payload, FunctionPayload)  # A workflow can submit only functions.
            if is_batch_id(job_id):
                route = ChildRoute("batch", job_id, msgspec.Raw(b"null"))
                counts = self._attempt.call(WorkflowCall.REQUEST, route, BatchView).counts
                has_work = any(count for state, count in counts.items() if state not in REOPENABLE)
            else:
                has_work = detail.state not in REOPENABLE and not self._attempt.known[job_id].runs_again
            self._calls[job_id] = _EarlierCall(
                description=describe_child(job_id, detail),
                function=find_function(detail.spec.payload.function),
                shape=find_shape(bytes(detail.arguments)),
                values=set() if is_batch_id(job_id) else _list_values(bytes(detail.arguments)),
                has_work=has_work,
            )
        return self._calls[job_id]


def _list_values(arguments: bytes) -> set[str]:
    """Return the scalars in encoded arguments as text, so that 7 and "7" are equal."""
    values = set()
    pending = [] if find_shape(arguments) is None else [msgspec.json.decode(arguments)]
    while pending:
        item = pending.pop()
        if isinstance(item, list | dict):
            pending += item.values() if isinstance(item, dict) else item
        else:
            values.add(str(item).removesuffix(".0"))
    return values
