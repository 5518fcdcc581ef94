"""Publishes a job's values, and keeps a replay from bringing older ones back.

Each value is stored with a *mark*, which describes the call that stored it. A later attempt stores nothing for that key
until it reaches or passes the mark. So a key takes the same room however often it changes, and its calls are not steps.

An attempt that takes another path may never reach the mark. Its latest value is then stored when it suspends or ends.
"""

from __future__ import annotations

import hashlib
import itertools
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol  # Published values are arbitrary JSON.

import msgspec

from blixard.domain.job_io.publication import (
    MARKS_CALL,
    MARKS_PER_PAGE,
    PUBLISH_CALL,
    READ_CALL,
    Publication,
    check_published_key,
    check_published_size,
)
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.typed_json import find_types
from blixard.domain.values.typed_values import ValueCodec
from blixard.errors import ValueRefused
from blixard.job.callers import identify_caller
from blixard.job.calls import JobCallSender
from blixard.job.units import find_unit

RECENT_CALLS = 48
MAX_OWNERS = 8
Owner = int | str
"""The position of a step, or the digest of a unit's path."""


class History(Protocol):
    """The attempt's place in the job's history. ``Steps`` implements it."""

    calls: JobCallSender
    checkpoint_count: int

    def check_call(self) -> None: ...
    def list_enclosing(self) -> list[int]: ...
    def has_passed(self, path: list[int]) -> bool: ...
    def is_replaying(self) -> bool: ...
    def is_in_order(self) -> bool: ...
    def prepare_publication(self) -> None: ...


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """A call's place among the calls of its key since the latest checkpoint."""

    checkpoints: int
    job_calls: int
    """The number of calls outside steps, up to this one."""
    owners: tuple[Owner, ...]
    """The innermost units and steps around the call, from the outside in."""
    owner_calls: int
    recent: tuple[str, ...]
    """The digests of the latest calls, ending with this one. They identify the calls of tasks in any order."""

    @property
    def owner(self) -> Owner | None:
        return self.owners[-1] if self.owners else None


class _Call(msgspec.Struct, frozen=True):
    data: bytes
    mark: Mark
    caller: int


class _Key:
    """One attempt's calls of a key since its latest checkpoint."""

    def __init__(self, checkpoints: int, earlier: Mark | None, known: tuple[str, ...]) -> None:
        self.checkpoints = checkpoints
        self.earlier = earlier
        """The mark of an earlier attempt's value, until this attempt has reached it."""
        self.known = known
        """The digests of that attempt's latest calls."""
        self.withheld: _Call | None = None
        """The latest call, if it came before that mark."""
        self.leaders: set[int] = set()
        """The tasks that have reached the mark or stored a value. Their later calls are new, whatever the values."""
        self.has_stored = False
        self._recent = known
        self._calls: Counter[Owner | None] = Counter()
        self._equal_calls: Counter[str] = Counter()

    def count(self, owners: tuple[Owner, ...], data: bytes) -> Mark:
        """Return the mark of a new call."""
        owner = owners[-1] if owners else None
        content = _digest(b"%r %s" % (owner, data))
        self._calls[owner] += 1
        self._equal_calls[content] += 1
        digest = _digest(f"{self._equal_calls[content]} {content}".encode())
        others = [each for each in self._recent if each != digest]
        self._recent = (*others[1 - RECENT_CALLS :], digest)
        return Mark(self.checkpoints, self._calls[None], owners, self._calls[owner], self._recent)


class Publisher:
    """The published values of one attempt. Thread-safe."""

    def __init__(self, steps: History, attempt: int) -> None:
        self._steps = steps
        self._lock = threading.RLock()  # A signal handler may publish.
        self._numbers = itertools.count()
        self._keys: dict[str, _Key] = {}
        self._withholding: set[str] = set()
        self._updated: dict[str, bytes] = {}
        """The stored JSON of the keys that ``update`` has read."""
        self._marks: dict[str, Mark] | None = {} if attempt == 1 else None

    def publish(self, key: str, value: object, *, keeps_types: bool) -> None:
        if (publication := self._prepare(key, value, ValueCodec(keeps_types=keeps_types))) is not None:
            self._steps.calls.ask(PUBLISH_CALL, publication)

    async def publish_async(self, key: str, value: object, *, keeps_types: bool) -> None:
        if (publication := self._prepare(key, value, ValueCodec(keeps_types=keeps_types))) is not None:
            await self._steps.calls.ask_async(PUBLISH_CALL, publication)

    def update(self, key: str, change: Callable[[Any], object]) -> None:
        """Store what ``change`` makes of the stored value. It starts from no older one, so it needs no mark."""
        check_published_key(key)
        self._steps.prepare_publication()  # A suspension takes the workflow's lock first, and then this one.
        with self._lock:
            if key not in self._updated:
                self._updated[key] = msgspec.json.encode(self._steps.calls.ask(READ_CALL, key))
            data = _encode(key, change(msgspec.json.decode(self._updated[key])), ValueCodec(keeps_types=False))
            if data != self._updated[key]:
                mark = msgspec.json.encode(Mark(0, 0, (), 0, ())).decode()
                self._steps.calls.ask(PUBLISH_CALL, Publication(key, msgspec.Raw(data), next(self._numbers), mark))
                self._updated[key] = data

    def _prepare(self, key: str, value: object, codec: ValueCodec) -> Publication | None:
        """Return the request that stores a value, or None if an earlier attempt has got further."""
        check_published_key(key)
        data = _encode(key, value, codec)
        self._steps.check_call()
        unit = find_unit()
        owners = (*(() if unit is None else (_digest(unit.path.encode()),)), *self._steps.list_enclosing())
        with self._lock:
            state = self._find_key(key)
            call = _Call(data, state.count(owners[-MAX_OWNERS:], data), identify_caller())
            if not self._is_new(state, call):
                state.withheld = None if state.earlier is None else call
                self._withholding.add(key)
                return None
            publication = self._make_request(key, call)
        self._steps.prepare_publication()
        return publication

    def _find_key(self, key: str) -> _Key:
        checkpoints, state = self._steps.checkpoint_count, self._keys.get(key)
        if state is None or state.checkpoints != checkpoints:
            earlier = self._load_marks().get(key) if state is None else state.earlier
            if earlier is not None and earlier.checkpoints < checkpoints:
                earlier = None
            known = earlier.recent if earlier is not None and earlier.checkpoints == checkpoints else ()
            state = self._keys[key] = _Key(checkpoints, earlier, known)
        return state

    def _load_marks(self) -> dict[str, Mark]:
        if self._marks is None:
            rows: list[list[str]] = []
            while page := self._steps.calls.ask(MARKS_CALL, rows[-1][0] if rows else ""):
                rows += page
                if len(page) < MARKS_PER_PAGE:
                    break
            self._marks = {key: msgspec.json.decode(mark, type=Mark) for key, mark in rows if mark is not None}
        return self._marks

    def _is_new(self, state: _Key, call: _Call) -> bool:
        mark = call.mark
        if call.caller in state.leaders or (state.has_stored and self._steps.is_in_order()):
            return True
        if mark.recent[-1] in state.known:
            if mark.recent[-1] == state.known[-1]:
                state.earlier = None
                state.leaders.add(call.caller)
            return False
        earlier = state.earlier
        if earlier is None or self._has_passed(earlier):
            return True
        if mark.checkpoints < earlier.checkpoints:
            return False
        # The values may differ between attempts, as times do, so only the number of calls tells.
        if mark.owner == earlier.owner:
            return mark.owner_calls >= earlier.owner_calls
        if mark.owner is None:
            return mark.job_calls > earlier.job_calls
        if mark.job_calls < earlier.job_calls and self._steps.is_replaying():  # A cancelled step runs in each replay.
            return False
        return mark.owner not in earlier.owners

    def _has_passed(self, earlier: Mark) -> bool:
        """Return whether the mark is inside a step that this attempt has skipped or finished."""
        return self._steps.has_passed([owner for owner in earlier.owners if isinstance(owner, int)])

    def _make_request(self, key: str, call: _Call) -> Publication:
        state = self._keys[key]
        state.earlier = state.withheld = None
        state.has_stored = True
        if state.known:
            state.leaders.add(call.caller)
        mark = msgspec.json.encode(call.mark).decode()
        return Publication(key, msgspec.Raw(call.data), next(self._numbers), mark, find_types(call.data))

    def end_step(self, position: int) -> None:
        """Store the last values of a step that has run again, and made fewer calls than before."""
        for key, call, earlier in self._list_withheld():
            if call.mark.owner == earlier.owner == position:
                self._store(key, call)

    def pause(self) -> None:
        """Before a task suspends the job, store its last values. The other tasks may still be replaying."""
        for key, call, _ in self._list_withheld():
            if call.caller == identify_caller() and not self._steps.is_replaying():
                self._store(key, call)

    def finish(self, *, has_failed: bool = False) -> None:
        """Store the last values of an attempt. Those of a failed one count only if they are certainly new."""
        for key, call, earlier in self._list_withheld():
            is_new = call.mark.recent[-1] not in earlier.recent and len(earlier.recent) < RECENT_CALLS
            if not has_failed or (is_new and call.mark.checkpoints == earlier.checkpoints):
                self._store(key, call)

    def _list_withheld(self) -> list[tuple[str, _Call, Mark]]:
        """Return the withheld calls whose marks the attempt has not reached, each with its key and that mark.

        Nothing tells whether a unit was skipped, so a mark inside one counts as reached.
        """
        with self._lock:
            found = [
                (key, state.withheld, state.earlier)
                for key in sorted(self._withholding)
                if (state := self._keys[key]).withheld is not None
                and state.earlier is not None
                and not self._has_passed(state.earlier)
                and not any(isinstance(owner, str) for owner in state.earlier.owners)
            ]
            self._withholding = {key for key, _, _ in found}
            return found

    def _store(self, key: str, call: _Call) -> None:
        with self._lock:
            if self._keys[key].withheld is not call:  # Another thread has published since.
                return
            publication = self._make_request(key, call)
        self._steps.calls.ask(PUBLISH_CALL, publication)


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=6).hexdigest()


def _encode(key: str, value: object, codec: ValueCodec) -> bytes:
    try:
        data = codec.write(value)
    except NotCarried as error:
        hint = "publish plain values, a dataclass or a pydantic model"
        raise ValueRefused(f"the value of {key!r} cannot be serialized: {error}", field="value", hint=hint) from None
    check_published_size(key, len(data))
    return data
