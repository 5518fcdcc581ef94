"""Durable steps, sleeps and waits for signals."""

from __future__ import annotations

import datetime as dt
import threading
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any  # Values are arbitrary JSON.

import msgspec

from blixard.domain.job_io.job_call import ChildRequest
from blixard.domain.step import Pause, StepAnswer, StepKind, StepRecord, check_pause, check_step_value
from blixard.domain.values.json_text import require_json
from blixard.errors import InvalidRequest, WaitTimedOut
from blixard.job.calls import JobCallSender, run_blocking

if TYPE_CHECKING:
    from blixard.job.step_records import Ask, StepRecords

StepBody = Callable[[], Awaitable[bytes | Exception]]
"""Runs a step's function, and returns its result as JSON or its error."""
SUBMIT = "submit"


class JobSuspended(BaseException):
    """Suspends the job while it sleeps or waits for a signal.

    Do not catch it. It derives from ``BaseException``, so ``except Exception`` does not.
    """


class Steps:
    """The durable calls of one attempt of the job ``job_id``. Workflows use a subclass."""

    def __init__(self, calls: JobCallSender, job_id: str) -> None:
        self.calls = calls
        self._job_id = job_id
        self._lock = threading.Lock()
        self._loaded: StepRecords | None = None

    @property
    def _records(self) -> StepRecords:
        with self._lock:
            self._loaded = self._loaded or self._load_records()
            return self._loaded

    def _load_records(self) -> StepRecords:
        from blixard.job.step_records import StepRecords  # Imported lazily: most jobs have no steps.

        return StepRecords(self.calls, self._job_id)

    def step(self, name: str, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        async def body() -> bytes | Exception:
            try:
                return _encode(function(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 -- stored, then raised
                return error

        return _unwrap(run_blocking(self._run(name, (args, kwargs), body, is_async=False)))

    async def step_async(
        self, name: str, function: Callable[..., Awaitable[Any]], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        async def body() -> bytes | Exception:
            try:
                return _encode(await function(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 -- stored, then raised
                return error

        return _unwrap(await self._run(name, (args, kwargs), body, is_async=True))

    async def _run(self, name: str, arguments: object, body: StepBody, *, is_async: bool) -> bytes | Exception:
        ask = self.calls.ask_async if is_async else self._ask_blocking
        record = self._records.match(StepKind.STEP, name, arguments)
        stored = await self._records.load(record, ask)
        return await self._execute(record, body, ask) if stored is None else stored

    async def _execute(self, record: StepRecord, body: StepBody, ask: Ask) -> bytes | Exception:
        started_at = _now()
        outcome = await body()
        await self._records.store(record, started_at, outcome, ask)
        return outcome

    async def _ask_blocking(self, kind: str, payload: object) -> Any:
        return self.calls.ask(kind, payload)

    def sleep(self, duration: float | dt.timedelta) -> None:
        self._pause(StepKind.SLEEP, "sleep", _to_seconds("seconds", duration))

    def wait_for(self, signal: str, timeout: float | dt.timedelta | None) -> Any:
        seconds = None if timeout is None else _to_seconds("timeout", timeout)
        state = self._pause(StepKind.WAIT, signal, seconds)
        if state.is_timed_out:
            raise WaitTimedOut(f"signal {signal!r} was not received within {seconds:g} s")
        return msgspec.json.decode(state.value)

    def _pause(self, kind: StepKind, name: str, seconds: float | None) -> StepAnswer:
        record = self._records.match(kind, name)
        if not (state := self._check_pause(record, seconds)).is_over:
            raise JobSuspended(record.position)
        return state

    def _check_pause(self, record: StepRecord, seconds: float | None) -> StepAnswer:
        """Start a sleep or wait unless it has started, and return its state."""
        pause = msgspec.json.encode(Pause(record.position, record.name, seconds))
        return msgspec.json.decode(self.calls.ask_json(record.kind, pause), type=StepAnswer)

    def submit(self, request: ChildRequest) -> str:
        return str(self.calls.ask(SUBMIT, request))

    async def submit_async(self, request: ChildRequest) -> str:
        return str(await self.calls.ask_async(SUBMIT, request))


def _unwrap(outcome: bytes | Exception) -> Any:
    if isinstance(outcome, Exception):
        raise outcome
    return msgspec.json.decode(outcome)


def _encode(value: object) -> bytes:
    data = require_json(value, "the step's result")
    check_step_value(len(data))
    return data


def _to_seconds(field: str, value: float | dt.timedelta) -> float:
    seconds = value.total_seconds() if isinstance(value, dt.timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise InvalidRequest(f"{field} must be a number of seconds or a timedelta, got {value!r}", field=field)
    check_pause(seconds, field=field)
    return float(seconds)


def _now() -> int:
    return time.time_ns() // 1000
