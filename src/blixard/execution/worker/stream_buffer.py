"""Checks and collects the changes that one attempt makes to its stream."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from blixard.domain.job_io.job_call import YieldedValue
from blixard.domain.job_io.stream import (
    JOB_OWNER,
    WINDOW_BYTES,
    WINDOW_ITEMS,
    ChangeKind,
    StreamChange,
    StreamValue,
    stream_full_error,
)
from blixard.domain.lease import AttemptRef
from blixard.domain.values.json_depth import check_depth
from blixard.errors import BlixardError, InvalidRequest, LeaseLost, LimitExceeded
from blixard.execution.backends.masking import Masker
from blixard.protocol.workers import StreamBatch, StreamReply

MIN_HELD_BYTES = 4
"""A string waits for its successor if it ends with this much of a secret's start. Less would delay ordinary text."""
Path = tuple[str | int, ...]
_decode_change = msgspec.json.Decoder(StreamChange).decode
_decode_yielded = msgspec.json.Decoder(YieldedValue).decode


class StreamBuffer:
    """The first change that is refused sets ``error``, which fails the attempt, and all later ones are dropped."""

    def __init__(self, ref: AttemptRef, masker: Masker | None) -> None:
        self.ref = ref
        self.error: BlixardError | None = None
        self.ready: list[StreamChange] = []
        self.items = 0
        self.size = 0
        """The items and bytes that have not been taken."""
        self._masker = masker
        self._number = 1
        self._held: list[StreamChange] = []
        """The changes since a string that may be the start of a secret."""
        self._tails: dict[str, dict[Path, bytes]] = {}
        """By owner and place in its values, the end of the text that a secret could continue."""
        self._suspects: set[str] = set()

    def add(self, payload: bytes) -> None:
        if self.error is not None:
            return
        try:
            change = self._check(payload)
        except BlixardError as error:
            self.fail(error)
            return
        self.items += change.count_items()
        self.size += len(payload)
        self._held.append(change)
        if not self._suspects:
            self.release()

    def _check(self, payload: bytes) -> StreamChange:
        if self.items > 2 * WINDOW_ITEMS or self.size > 4 * WINDOW_BYTES:
            raise LimitExceeded("the job sends values without waiting for them to be stored", field="payload")
        check_depth("a value of the stream", payload, "value")
        try:
            change = _decode_change(payload)
        except msgspec.MsgspecError as error:
            raise InvalidRequest(f"invalid change of the stream: {error}", field="payload") from None
        if change.count_items() > WINDOW_ITEMS:
            raise LimitExceeded(f"a change of the stream can have at most {WINDOW_ITEMS} items", field="payload")
        if change.kind in {ChangeKind.BEGIN, ChangeKind.RESTART, ChangeKind.END}:
            self._tails.pop(change.owner, None)
            self._suspects.discard(change.owner)
        if self._masker is not None and self._masker.contains_secret(change.owner.removeprefix("step ").encode()):
            raise _secret_error()
        for value in change.values:
            value.check()
            self._search_secrets(change.owner, value)
        return change

    def check_yielded(self, payload: bytes) -> None:
        """Refuse a yielded string that completes a secret. It cannot be held, since the generator waits for it."""
        try:
            check_depth("a value of the stream", payload, "value")
            self._search_secrets(JOB_OWNER, StreamValue(_decode_yielded(payload).value))
        except msgspec.MsgspecError as error:
            raise InvalidRequest(f"invalid call payload: {error}", field="payload") from None
        except InvalidRequest as error:
            self.fail(error)

    def _search_secrets(self, owner: str, value: StreamValue) -> None:
        if self._masker is None:
            return
        data = bytes(value.value)
        if self._masker.contains_secret(data):
            raise _secret_error()
        try:
            strings = list(_iter_strings(msgspec.json.decode(data), ()))
        except msgspec.MsgspecError as error:
            raise InvalidRequest(f"invalid value of the stream: {error}", field="value") from None
        tails = self._tails.setdefault(owner, {})
        self._suspects.discard(owner)
        for path, string in strings:
            text = tails.pop(path, b"") + string.encode()
            if self._masker.contains_secret(text):
                raise _secret_error()
            tail, certain_bytes = self._masker.find_tail(text)
            if tail:
                tails[path] = tail
            if certain_bytes >= MIN_HELD_BYTES:
                self._suspects.add(owner)

    def release(self) -> None:
        """Make the held changes ready. Consecutive values of an owner become one change."""
        for change in self._held:
            if self.ready and _continues(self.ready[-1], change):
                self.ready[-1].values.extend(change.values)
            else:
                self.ready.append(change)
        self._held.clear()
        self._suspects.clear()

    def take(self) -> StreamBatch:
        batch = StreamBatch(self.ref, self._number, self.ready)
        self._number += len(self.ready)
        self.ready = []
        self.items = sum(change.count_items() for change in self._held)
        self.size = sum(len(each.value) for change in self._held for each in change.values)
        return batch

    def read_reply(self, reply: StreamReply) -> None:
        if self.ref in reply.full:
            self.fail(stream_full_error())
        elif self.ref in reply.lost:
            self.fail(LeaseLost(f"attempt {self.ref.attempt} of job {self.ref.job_id!r} is not held by this worker"))

    def fail(self, error: BlixardError) -> None:
        self.error = self.error or error
        self._held.clear()


def _iter_strings(value: object, path: Path) -> Iterator[tuple[Path, str]]:
    """Yield a value's strings, each with the keys and indexes that lead to it."""
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_strings(item, (*path, key))


def _continues(earlier: StreamChange, later: StreamChange) -> bool:
    end = None if earlier.position is None else earlier.position + len(earlier.values)
    is_values = earlier.kind is later.kind is ChangeKind.VALUES
    return is_values and earlier.owner == later.owner and later.position == end


def _secret_error() -> InvalidRequest:
    return InvalidRequest(
        "the stream would contain one of the job's secrets, and secrets are never stored",
        field="value",
        hint="remove the secret from the values",
    )
