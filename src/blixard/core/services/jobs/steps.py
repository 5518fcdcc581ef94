"""Durable steps, sleeps and signals. Each is committed before the job receives its reply."""

from __future__ import annotations

import msgspec

from blixard.core.services.dispatch.job_calls import CallHandler, LeasedCall, decode_payload
from blixard.core.storage.files.blobs import BlobStore
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.core.storage.repositories.steps import StepRepository, StoredStep
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.domain.rules.limits import MAX_INLINE_RESULT_BYTES, MAX_SIGNALS
from blixard.domain.step import (
    RECORDS_PER_PAGE,
    FindStep,
    Pause,
    StepAnswer,
    StepDone,
    StepFailed,
    StepKind,
    check_pause,
    check_signal_value,
    check_step,
    check_step_name,
    check_step_value,
)
from blixard.errors import InvalidTransition, JobNotFound, LeaseLost, LimitExceeded, StepChanged
from blixard.protocol.jobs import SignalReply, SignalRequest
from blixard.protocol.route import Position


class StepService:
    def __init__(self, steps: StepRepository, jobs: JobRepository, blobs: BlobStore, clock: Clock) -> None:
        self._steps = steps
        self._jobs = jobs
        self._blobs = blobs
        self._clock = clock

    def handlers(self) -> dict[str, CallHandler]:
        """Return the job call handlers for steps, sleeps and waits."""
        return {
            "step": self._find,
            "step_done": self._complete,
            "step_failed": self._fail,
            "step_error": self._find_error,
            "step_records": self._list_records,
            "sleep": self._sleep,
            "wait": self._wait,
        }

    async def signal(self, namespace: str, job_id: str, request: SignalRequest) -> SignalReply:
        """Durably store a signal. The job receives it immediately if it is waiting, or else when it next waits for it.

        Idempotent per ``key``. Raises ``JobNotFound``, ``LimitExceeded``, or ``InvalidTransition`` if the job has
        finished.
        """
        check_step_name(request.name)
        check_signal_value(len(request.value))
        key = check_id(request.key, field="key") if request.key is not None else new_id("signal")
        added = await self._steps.add_signal(
            namespace,
            check_id(job_id),
            key,
            request.name,
            bytes(request.value).decode(),
            max_signals=MAX_SIGNALS,
            now=self._clock.now(),
        )
        if not added:
            await self._raise_signal_error(namespace, job_id, key)
        return SignalReply(id=job_id, key=key, is_new=added)

    async def _raise_signal_error(self, namespace: str, job_id: str, key: str) -> None:
        """Raise the error that explains why a signal was not stored, unless it was a duplicate."""
        job = await self._jobs.find_by_id(namespace, job_id)
        if job is None:
            raise JobNotFound(job_id)
        exists, count = await self._steps.find_signal(namespace, job_id, key)
        if exists:
            return
        if job.state.is_terminal:
            raise InvalidTransition(job_id, job.state, "signalled", hint="a finished job cannot receive signals")
        if count >= MAX_SIGNALS:
            raise LimitExceeded(f"job {job_id!r} already has {MAX_SIGNALS} signals (MAX_SIGNALS)", field="name")

    # Job call handlers

    async def _find(self, call: LeasedCall) -> bytes:
        request = decode_payload(call.payload, FindStep)
        check_step(request.position, request.name)
        step = await self._steps.find(call.ref, request.position)
        if step is None:
            return _encode_reply(StepAnswer(False))
        _check_step_matches(step, StepKind.STEP, request.name)
        return _encode_reply(StepAnswer(True, await self._load_value(step)))

    async def _complete(self, call: LeasedCall) -> bytes:
        report = decode_payload(call.payload, StepDone)
        check_step(report.position, report.name)
        check_step_value(len(report.value))
        is_large = len(report.value) > MAX_INLINE_RESULT_BYTES
        now = self._clock.now()
        step = StoredStep(
            position=report.position,
            kind=StepKind.STEP,
            name=report.name,
            attempt=call.ref.attempt,
            started_at=min(max(report.started_at, 0), now),
            ended_at=now,
            value=None if is_large else bytes(report.value).decode(),
            blob=await self._blobs.put(bytes(report.value)) if is_large else None,
            digest=report.digest,
        )
        await self._add(call, step)
        return b"null"

    async def _fail(self, call: LeasedCall) -> bytes:
        report = decode_payload(call.payload, StepFailed)
        check_step(report.position, report.name)
        if not await self._steps.add_error(call.session, call.ref, report):
            raise _lease_lost_error(call)
        return b"null"

    async def _find_error(self, call: LeasedCall) -> bytes:
        return msgspec.json.encode(await self._steps.find_error(call.ref, decode_payload(call.payload, Position)))

    async def _list_records(self, call: LeasedCall) -> bytes:
        first = decode_payload(call.payload, Position)
        return msgspec.json.encode(await self._steps.list_records(call.ref, first, RECORDS_PER_PAGE))

    async def _sleep(self, call: LeasedCall) -> bytes:
        request = decode_payload(call.payload, Pause)
        check_pause(request.seconds, field="seconds")
        return await self._suspend(call, StepKind.SLEEP, request)

    async def _wait(self, call: LeasedCall) -> bytes:
        request = decode_payload(call.payload, Pause)
        check_pause(request.seconds, field="timeout")
        return await self._suspend(call, StepKind.WAIT, request)

    async def _suspend(self, call: LeasedCall, kind: StepKind, request: Pause) -> bytes:
        check_step(request.position, request.name)
        now = self._clock.now()
        wake_at = None if request.seconds is None else now + int(request.seconds * 1e6)
        step = StoredStep(
            position=request.position,
            kind=kind,
            name=request.name,
            attempt=call.ref.attempt,
            started_at=now,
            wake_at=wake_at,
        )
        stored = await self._add(call, step)
        if stored.ended_at is None:
            await self._steps.complete_if_ready(call.session, call.ref, request.position, now)
            stored = await self._steps.find(call.ref, request.position) or stored
        if stored.ended_at is None:
            return _encode_reply(StepAnswer(False))
        is_timed_out = kind is StepKind.WAIT and stored.signal is None
        return _encode_reply(StepAnswer(True, await self._load_value(stored), is_timed_out))

    async def _add(self, call: LeasedCall, step: StoredStep) -> StoredStep:
        """Store a step and return it, or return the matching step that an earlier attempt or call stored."""
        if await self._steps.add(call.session, call.ref, step):
            return step
        stored = await self._steps.find(call.ref, step.position)
        if stored is None:
            raise _lease_lost_error(call)
        _check_step_matches(stored, step.kind, step.name)
        return stored

    async def _load_value(self, step: StoredStep) -> msgspec.Raw:
        if step.blob is not None:
            return msgspec.Raw(await self._blobs.get(step.blob))
        return msgspec.Raw((step.value or "null").encode())


def _lease_lost_error(call: LeasedCall) -> LeaseLost:
    return LeaseLost(f"attempt {call.ref.attempt} of job {call.ref.job_id!r} is not held by this worker")


def _check_step_matches(stored: StoredStep, kind: StepKind, name: str) -> None:
    if stored.kind is not kind or stored.name != name:
        raise StepChanged(
            f"step {stored.position + 1} was {stored.kind} {stored.name!r} in attempt {stored.attempt}, but is now "
            f"{kind} {name!r}",
            hint="a job must run its steps in the same order in every attempt; resubmit it if its code has changed",
        )


def _encode_reply(reply: StepAnswer) -> bytes:
    return msgspec.json.encode(reply)
