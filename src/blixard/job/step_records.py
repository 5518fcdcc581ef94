"""Matches an attempt's steps with those of earlier attempts, and loads and stores their outcomes."""

from __future__ import annotations

import base64
import contextlib
import threading
from collections.abc import Awaitable, Callable
from typing import Any  # Replies are arbitrary JSON.

import msgspec

from blixard.domain.step import RECORDS_PER_PAGE, FindStep, StepDone, StepFailed, StepKind, StepRecord, check_step
from blixard.errors import InvalidRequest, JobCancelled, StepChanged
from blixard.job.calls import JobCallSender, warn
from blixard.job.fingerprints import Fingerprint
from blixard.job.step_errors import dump_error, load_error

Ask = Callable[[str, object], Awaitable[Any]]
_Call = tuple[StepKind, str, str | None]
ORDER_HINT = "every attempt must run the same steps; compute changing values inside a step, and use sorted() on sets"


class StepRecords:
    """Thread-safe. ``salt`` makes the digests of equal arguments differ between jobs."""

    def __init__(self, calls: JobCallSender, salt: str) -> None:
        self._salt = salt
        self._lock = threading.Lock()
        self._records: dict[int, StepRecord] = {}
        self._by_call: dict[_Call, list[int]] = {}
        self._used: set[int] = set()
        self._next = 0
        """The lowest position that this attempt has not used."""
        self._borrowed: dict[str, set[str | None]] = {}
        """By name, the digests of the records that calls with other arguments have used."""
        self._is_positional = False
        try:
            while page := calls.ask("step_records", max(self._records, default=-1) + 1):
                for record in msgspec.convert(page, list[StepRecord]):
                    self._add(record)
                if len(page) < RECORDS_PER_PAGE:
                    break
        except InvalidRequest:  # Servers before 0.4 and fake jobs store neither arguments nor errors.
            self._is_positional = True

    def _add(self, record: StepRecord) -> None:
        if self._records.setdefault(record.position, record) is record:
            self._by_call.setdefault((record.kind, record.name, record.digest), []).append(record.position)

    def match(self, kind: StepKind, name: str, arguments: object = None) -> StepRecord:
        """Return the record of a call, which may be new. Raises ``StepChanged`` or ``InvalidRequest``."""
        digest = None if arguments is None or self._is_positional else Fingerprint((self._salt, arguments)).digest
        with self._lock:
            record = self._find((kind, name, digest)) or self._match_changed(StepRecord(self._next, kind, name, digest))
            check_step(record.position, name)
            self._used.add(record.position)
            while self._next in self._used:
                self._next += 1
            return record

    def _find(self, call: _Call) -> StepRecord | None:
        return self._records.get(min(set(self._by_call.get(call, ())) - self._used, default=-1))

    def _match_changed(self, call: StepRecord) -> StepRecord:
        if call.digest in self._borrowed.get(call.name, ()):
            raise StepChanged(
                f"the result of step {call.name!r} for these arguments was already returned for other arguments",
                hint=ORDER_HINT,
            )
        if call.position not in self._records:
            return call
        if (undigested := self._find((call.kind, call.name, None))) is not None:
            return undigested
        record = self._match_position(call)
        if record.state in {"stored", "failed"}:
            if call.name not in self._borrowed:
                warn(
                    f"step {call.name!r} has other arguments than in an earlier attempt, whose result it returns; "
                    "compute changing values inside the step"
                )
            self._borrowed.setdefault(call.name, set()).add(record.digest)
        return msgspec.structs.replace(record, digest=call.digest)

    def _match_position(self, call: StepRecord) -> StepRecord:
        record = self._records[call.position]
        if record.state == "retried":
            return call
        if (record.kind, record.name) != (call.kind, call.name):
            raise StepChanged(
                f"step {call.position + 1} was {record.kind} {record.name!r}, but is now {call.kind} {call.name!r}",
                hint=f"{ORDER_HINT}; resubmit the job if its code has changed",
            )
        return record

    async def load(self, record: StepRecord, ask: Ask) -> bytes | Exception | None:
        """Return a step's stored JSON or error, or None if it must run."""
        if record.state == "failed" and (stored := await ask("step_error", record.position)):
            try:
                return load_error(base64.b64decode(stored))
            except Exception as error:  # noqa: BLE001 -- the class may have changed in any way
                warn(f"step {record.name!r} runs again, because its error cannot be loaded: {error}")
        if record.state == "stored" or self._is_positional:
            reply = await ask("step", FindStep(record.position, record.name))
            return msgspec.json.encode(reply.get("value")) if reply["is_over"] else None
        return None

    async def store(self, record: StepRecord, started_at: int, outcome: bytes | Exception, ask: Ask) -> None:
        """Durably store a step's JSON or error. Raises ``InvalidRequest`` if the JSON contains a secret."""
        if isinstance(outcome, bytes):
            done = StepDone(record.position, record.name, started_at, msgspec.Raw(outcome), record.digest)
            try:
                await ask("step_done", done)
            except InvalidRequest:  # During a rolling upgrade, the worker may have moved to an older server.
                await ask("step_done", msgspec.structs.replace(done, digest=None))
        elif record.digest is not None and not isinstance(outcome, JobCancelled):
            step = record.position, record.name, record.digest
            try:
                await ask("step_failed", StepFailed(*step, base64.b64encode(dump_error(outcome)).decode()))
            except Exception as error:  # noqa: BLE001 -- pickling runs the job's code
                warn(f"step {record.name!r} will run again on replay, because its error cannot be stored: {error}")
                with contextlib.suppress(InvalidRequest):
                    await ask("step_failed", StepFailed(*step, ""))
