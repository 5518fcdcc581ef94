"""Sends a job's values to its stream, and tells the worker which step or other owner each one belongs to."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar, Token
from typing import Self

import msgspec

from blixard.domain.job_io.stream import (
    FLUSH_CALL,
    JOB_OWNER,
    STREAM_CALL,
    WINDOW_BYTES,
    WINDOW_ITEMS,
    ChangeKind,
    StreamChange,
    StreamValue,
    name_step_owner,
)
from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.domain.rules.run_age import RunAge
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.typed_json import find_types
from blixard.domain.values.typed_values import ValueCodec
from blixard.errors import InvalidRequest, ValueRefused
from blixard.job.callers import is_own_caller
from blixard.job.calls import JobCallSender
from blixard.job.thread_pools import share_with_pools
from blixard.job.units import find_unit

OWNERS_PER_CHANGE = 500
_CURRENT: ContextVar[OwnerRun | None] = ContextVar("blixard owner of emitted values", default=None)
share_with_pools(_CURRENT)


class OwnerRun(msgspec.Struct, eq=False):
    """One run of a step or a named owner. ``nested`` lists the steps inside it, at any depth."""

    stream: JobStream
    key: str
    parent: OwnerRun | None
    nested: list[str] = []
    is_step: bool = False
    is_retried: bool = False
    """Whether values of its failed try may be left."""
    has_values: bool = False

    def iter_path(self) -> Iterator[OwnerRun]:
        run: OwnerRun | None = self
        while run is not None:
            yield run
            run = run.parent


class JobStream:
    """One attempt's side of the stream. Thread-safe. A job that never emits sends nothing."""

    def __init__(self, calls: JobCallSender) -> None:
        self._calls = calls
        self.codec = ValueCodec(keeps_types=calls.age is not RunAge.STORED_EARLIER)
        self.has_emitted = False
        """Whether an earlier attempt has left values, which any step may own."""
        self._lock = threading.RLock()  # A signal handler may emit.
        self._running: dict[str, OwnerRun] = {}
        self._unflushed_items = 0
        self._unflushed_bytes = 0
        self.position = 0
        """The number of values that the job itself has produced."""
        self.has_values = False
        self._has_step_values = False

    def emit(self, value: object, find_step_of_thread: Callable[[], int | None]) -> None:
        run = self._find_current()
        if run is not None and (unit := find_unit()) is not None and run.key == _name_owner(unit.path):
            unit.emit(value)
            return
        if run is None and not is_own_caller():
            position = find_step_of_thread()
            run = None if position is None else self._running.get(name_step_owner(position))
            if run is None:
                raise InvalidRequest(
                    "outside steps, only the job's own task may emit, since a replay interleaves tasks differently",
                    hint="emit inside a step or `with job.stream_owner(name)`, and run a step's threads with "
                    "contextvars.copy_context().run",
                )
        self.emit_as(run, value)

    def emit_as(self, run: OwnerRun | None, value: object) -> None:
        values = [encode_value(value, self.codec)]
        with self._lock:
            if run is None:
                self._send(StreamChange(ChangeKind.VALUES, JOB_OWNER, self.take_position(), values))
                return
            self._check_running(run)
            self._end_failed_tries(run.parent)
            run.has_values = self.has_values = self._has_step_values = True
            self._send(StreamChange(ChangeKind.VALUES, run.key, None, values))

    def _end_failed_tries(self, enclosing: OwnerRun | None) -> None:
        """Before the values of a nested step, withdraw what is left of the failed tries of the steps around it."""
        for outer in () if enclosing is None else enclosing.iter_path():
            if outer.is_retried:
                outer.is_retried = False
                self._mark(ChangeKind.END, outer)

    def take_position(self) -> int:
        """Return the position of the job's next value."""
        self.has_values = True
        self.position += 1
        return self.position - 1

    def _find_current(self) -> OwnerRun | None:
        """Return the innermost step or owner. A unit's owner is the one that is named after its path."""
        run, unit = _CURRENT.get(), find_unit()
        if run is not None and run.stream is not self:
            run = None
        of_unit = None if unit is None else self._running.get(_name_owner(unit.path))
        return run if of_unit is None or (run is not None and of_unit in run.iter_path()) else of_unit

    def _check_running(self, run: OwnerRun) -> None:
        if self._running.get(run.key) is not run:
            raise InvalidRequest(
                "the step or owner that this value belongs to has ended or begun again",
                hint="wait for its tasks and threads before it ends, and give concurrent owners different names",
            )

    @contextlib.contextmanager
    def own_step(self, position: int) -> Iterator[None]:
        """Give the block's values to a step. A step that is suspended or cancelled may have more in a replay."""
        run = OwnerRun(self, name_step_owner(position), self._find_current(), is_step=True)
        around = self._list_around() if self.has_emitted else None
        self._running[run.key] = run
        self._record_nested([run.key])
        token = _CURRENT.set(run)
        try:
            self._mark(ChangeKind.BEGIN, run, around)
            yield
            with self._lock:
                del self._running[run.key]
                self._mark(ChangeKind.END, run, around)
                if self.has_emitted:
                    self._send_owners(ChangeKind.SHOW, run.nested, run.key)
        finally:
            _CURRENT.reset(token)
            self._running.pop(run.key, None)

    def restart_step(self) -> None:
        """Make the current step's values start again, because its function is retried."""
        if (run := self._find_current()) is None:
            return
        self._mark(ChangeKind.RESTART, run)
        if run.is_step:
            failed_try, run.nested, run.is_retried = run.nested, [], True
            if self.has_emitted or self._has_step_values:
                self._send_owners(ChangeKind.HIDE, failed_try, run.key)

    def _mark(self, kind: ChangeKind, run: OwnerRun, around: list[str] | None = None) -> None:
        if self.has_emitted or run.has_values:
            self._send(StreamChange(kind, run.key, around=around))

    def keep_steps(self, positions: Iterable[int]) -> None:
        """Keep the values of steps that a replay skips."""
        if not self.has_emitted:
            return
        keys = list(map(name_step_owner, positions))
        self._record_nested(keys)
        self._end_failed_tries(self._find_current())
        self._send_owners(ChangeKind.KEEP, keys, around=self._list_around())

    def _list_around(self) -> list[str] | None:
        """Return the owners around the current call, if every attempt makes it at the same place among the steps."""
        current = self._find_current()
        enclosing = [] if current is None else [run.key for run in current.iter_path()]
        return [JOB_OWNER, *enclosing] if is_own_caller() and len(self._running) == len(enclosing) else None

    def _record_nested(self, keys: list[str]) -> None:
        current = self._find_current()
        for run in () if current is None else current.iter_path():
            run.nested += keys

    def begin_owner(self, name: str) -> OwnerRun:
        if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH:
            message = f"an owner's name must be a string of 1 to {MAX_NAME_LENGTH} characters, got {name!r:.200}"
            raise InvalidRequest(message, field="name")
        run = OwnerRun(self, _name_owner(name), self._find_current())
        with self._lock:
            self._running[run.key] = run
            self._send(StreamChange(ChangeKind.BEGIN, run.key))
        return run

    def end_owner(self, run: OwnerRun) -> None:
        with self._lock:
            self._check_running(run)
            del self._running[run.key]
            self._send(StreamChange(ChangeKind.END, run.key))
            self._send_owners(ChangeKind.FINISH, [run.key, *run.nested])

    def restart_owner(self, run: OwnerRun) -> None:
        self._mark(ChangeKind.RESTART, run)

    def abandon_owner(self, run: OwnerRun) -> None:
        with self._lock:
            if self._running.get(run.key) is run:
                del self._running[run.key]

    def continue_attempt(self) -> None:
        if self.has_values or self.has_emitted:
            self._send(StreamChange(ChangeKind.CONTINUE))

    def _send_owners(
        self, kind: ChangeKind, keys: list[str], owner: str = JOB_OWNER, around: list[str] | None = None
    ) -> None:
        for first in range(0, len(keys), OWNERS_PER_CHANGE):
            self._send(StreamChange(kind, owner, owners=keys[first : first + OWNERS_PER_CHANGE], around=around))

    def _send(self, change: StreamChange) -> None:
        payload = msgspec.json.encode(change)
        with self._lock:
            self._calls.tell_json(STREAM_CALL, payload)
            self._unflushed_items += change.count_items()
            self._unflushed_bytes += len(payload)
            if self._unflushed_items >= WINDOW_ITEMS or self._unflushed_bytes >= WINDOW_BYTES:
                self._unflushed_items = self._unflushed_bytes = 0
                self.flush()

    def flush(self) -> None:
        self._calls.ask(FLUSH_CALL, None)

    async def flush_async(self) -> None:
        await self._calls.ask_async(FLUSH_CALL, None)


class StreamOwner:
    """One run of a unit of work that is not a step, returned by ``job.stream_owner(name)``.

    As a context manager, synchronous or asynchronous, it owns the values of ``job.emit`` inside the block, and
    finishes unless the block raises.
    """

    def __init__(self, run: OwnerRun) -> None:
        self._run = run
        self._stream = run.stream
        self._tokens: list[Token[OwnerRun | None]] = []

    def emit(self, value: object) -> None:
        """Like ``job.emit``, from any task or thread."""
        self._stream.emit_as(self._run, value)

    def restart(self) -> None:
        """Make the run's values start again. Those that it does not emit again are withdrawn."""
        self._stream.restart_owner(self._run)

    def abandon(self) -> None:
        """End a run that has failed. Its values are withdrawn unless a later run of the unit repeats them."""
        self._stream.abandon_owner(self._run)

    def finish(self) -> None:
        """End the run, and wait until its values are durable. They stay if later attempts skip the unit."""
        self._stream.end_owner(self._run)
        self._stream.flush()

    async def finish_async(self) -> None:
        """Asynchronous version of ``finish``."""
        self._stream.end_owner(self._run)
        await self._stream.flush_async()

    def __enter__(self) -> Self:
        self._tokens.append(_CURRENT.set(self._run))
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._leave(kind):
            self.finish()

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._leave(kind):
            await self.finish_async()

    def _leave(self, kind: type[BaseException] | None) -> bool:
        _CURRENT.reset(self._tokens.pop())
        if kind is not None:
            self._stream.abandon_owner(self._run)
        return kind is None


def _name_owner(name: str) -> str:
    return f"name {name}"


def encode_value(value: object, codec: ValueCodec) -> StreamValue:
    """Raise ``ValueRefused`` or ``LimitExceeded`` for a value that cannot be stored."""
    try:
        data = codec.write(value, is_output=True)
    except NotCarried as error:
        raise ValueRefused(f"the value cannot be serialized: {error}", field="value", hint=error.hint) from None
    encoded = StreamValue(msgspec.Raw(data), find_types(data))
    encoded.check()
    return encoded
