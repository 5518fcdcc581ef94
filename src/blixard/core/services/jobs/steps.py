"""Durable steps, sleeps and signals. Each is committed before the job receives its reply."""

from __future__ import annotations

import msgspec

from blixard.core.services.dispatch.job_calls import CallHandler, LeasedCall, decode_payload
from blixard.core.storage.files.blobs import BlobStore, check_digest
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.core.storage.repositories.steps import StepRepository, StoredStep
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.domain.job_io.job_warning import MAX_WARNING_LENGTH, WARN_CALL, JobWarning, WarningTopic
from blixard.domain.job_io.log import to_single_line
from blixard.domain.lease import AttemptRef
from blixard.domain.rules.limits import MAX_ATTEMPTS, MAX_HISTORY_BYTES, MAX_INLINE_RESULT_BYTES, MAX_SIGNALS
from blixard.domain.step import (
    NEAR_LIMIT,
    PART_BYTES,
    RECORDS_PER_PAGE,
    SHORT_RESULT_BYTES,
    WHOLE_RESULT_BYTES,
    FindStep,
    Pause,
    StepAnswer,
    StepDone,
    StepFailed,
    StepKind,
    StepPart,
    check_can_resume,
    check_pause,
    check_signal_names,
    check_signal_value,
    check_step,
    check_step_name,
    check_step_value,
    history_size_error,
    join_digests,
)
from blixard.domain.values.typed_json import check_types
from blixard.errors import InvalidRequest, InvalidTransition, JobNotFound, LeaseLost, LimitExceeded, StepChanged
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
            "read_step_part": self._read_part,
            "step_records": self._list_records,
            "step_results": self._list_results,
            "sleep": self._sleep,
            "wait": self._wait,
            WARN_CALL: self._warn,
        }

    async def signal(self, namespace: str, job_id: str, request: SignalRequest) -> SignalReply:
        """Durably store a signal. The job receives it immediately if it is waiting, or else when it next waits for it.

        Idempotent per ``key``. Raises ``JobNotFound``, ``LimitExceeded``, or ``InvalidTransition`` if the job has
        finished.
        """
        check_step_name(request.name)
        check_signal_value(len(request.value))
        check_types(request.types, "types")
        key = check_id(request.key, field="key") if request.key is not None else new_id("signal")
        added = await self._steps.add_signal(
            namespace,
            check_id(job_id),
            key,
            request.name,
            bytes(request.value).decode(),
            request.types,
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
        if await self._steps.has_signal(namespace, job_id, key):
            return
        if job.state.is_terminal:
            raise InvalidTransition(job_id, job.state, "signalled", hint="a finished job cannot receive signals")
        # Do not count again: the job may have consumed a signal since this one was refused.
        raise LimitExceeded(
            f"job {job_id!r} already has {MAX_SIGNALS} signals that it has not consumed (MAX_SIGNALS)",
            field="name",
            hint=f"send the signal again once the job has caught up; `blixard why {job_id}` shows what it waits for",
        )

    async def warn(self, ref: AttemptRef, topic: WarningTopic, text: str) -> None:
        """Replace a job's stored warning on a topic. An empty text withdraws it."""
        warning = JobWarning(topic, to_single_line(text)[:MAX_WARNING_LENGTH])
        await self._steps.set_warning(ref, warning, self._clock.now())

    # Job call handlers

    async def _warn(self, call: LeasedCall) -> bytes:
        warning = decode_payload(call.payload, JobWarning)
        await self.warn(call.ref, warning.topic, warning.text)
        return b"null"

    async def _find(self, call: LeasedCall) -> bytes:
        request = decode_payload(call.payload, FindStep)
        check_step(request.position, request.name)
        step = await self._steps.find(call.ref, request.position)
        if step is None:
            return _encode_reply(StepAnswer(False))
        _check_step_matches(step, StepKind.STEP, request.name)
        return _encode_reply(await self._load_outcome(step))

    async def _complete(self, call: LeasedCall) -> bytes:
        """Store a result. Reply with the size of the history's results if that is near its limit."""
        report = decode_payload(call.payload, StepDone)
        check_step(report.position, report.name)
        size = await self._measure(report, call.blob)
        check_step_value(size)
        check_types(report.types, "types")
        counted_bytes = _count_bytes(size + len(report.types or ""))
        total = await self._check_history_size(call, counted_bytes)
        blob = call.blob
        if blob is None and size > MAX_INLINE_RESULT_BYTES:
            blob = await self._blobs.put(bytes(report.value))
        now = self._clock.now()
        step = StoredStep(
            position=report.position,
            kind=StepKind.STEP,
            name=report.name,
            attempt=call.ref.attempt,
            started_at=min(max(report.started_at, 0), now),
            ended_at=now,
            value=bytes(report.value).decode() if blob is None else None,
            blob=blob,
            digest=report.digest,
            object_digest=join_digests(report),
            counted_bytes=counted_bytes,
            types=report.types,
        )
        await self._add(call, step)
        return msgspec.json.encode(total if total >= NEAR_LIMIT * MAX_HISTORY_BYTES else None)

    async def _measure(self, report: StepDone, blob: str | None) -> int:
        if report.is_in_parts != (blob is not None):
            raise InvalidRequest("the parts of the step's result are missing", field="payload")
        return len(report.value) if blob is None else (await self._blobs.ensure(check_digest(blob))).size

    async def _read_part(self, call: LeasedCall) -> bytes:
        request = decode_payload(call.payload, StepPart)
        step = await self._steps.find(call.ref, request.position)
        if step is None or step.blob is None:
            raise InvalidRequest(f"step {request.position + 1} has no large result", field="position")
        part = range(request.offset, min(request.offset + PART_BYTES, (await self._blobs.stat(step.blob)).size))
        return msgspec.json.encode(
            b"".join([chunk async for chunk in self._blobs.read(step.blob, part)]) if part else b""
        )

    async def _check_history_size(self, call: LeasedCall, added: int) -> int:
        """Return the size of the history's results with ``added`` bytes, or 0 if none are. Raises ``LimitExceeded``."""
        if not added:
            return 0
        total = (await self._steps.measure_history(call.ref)).step_bytes + added
        if total > MAX_HISTORY_BYTES:
            raise history_size_error()
        return total

    async def _fail(self, call: LeasedCall) -> bytes:
        report = decode_payload(call.payload, StepFailed)
        check_step(report.position, report.name)
        counted_bytes = _count_bytes(len(report.error))
        await self._check_history_size(call, counted_bytes)
        if not await self._steps.add_error(call.session, call.ref, report, counted_bytes):
            raise _lease_lost_error(call)
        return b"null"

    async def _find_error(self, call: LeasedCall) -> bytes:
        return msgspec.json.encode(await self._steps.find_error(call.ref, decode_payload(call.payload, Position)))

    async def _list_records(self, call: LeasedCall) -> bytes:
        first = decode_payload(call.payload, Position)
        return msgspec.json.encode(await self._steps.list_records(call.ref, first, RECORDS_PER_PAGE))

    async def _list_results(self, call: LeasedCall) -> bytes:
        first = decode_payload(call.payload, Position)
        steps = await self._steps.list_short_results(call.ref, first, RECORDS_PER_PAGE, SHORT_RESULT_BYTES)
        return msgspec.json.encode({step.position: await self._load_outcome(step) for step in steps})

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
        check_signal_names(request.names)
        now = self._clock.now()
        wake_at = None if request.seconds is None else now + int(request.seconds * 1e6)
        step = StoredStep(
            position=request.position,
            kind=kind,
            name=request.name,
            attempt=call.ref.attempt,
            started_at=now,
            wake_at=wake_at,
            names=request.names,
        )
        stored = await self._add(call, step)
        ready_at = None
        if stored.ended_at is None and request.peek:
            ready_at = await self._find_ready_time(call, stored, now)
        elif stored.ended_at is None:
            await self._steps.complete_if_ready(call.session, call.ref, request.position, now)
            stored = await self._steps.find(call.ref, request.position) or stored
        if stored.ended_at is not None:
            return _encode_reply(await self._load_outcome(stored))
        if call.ref.attempt >= MAX_ATTEMPTS and not request.peek:
            check_can_resume((await self._steps.measure_history(call.ref)).attempts)
        return _encode_reply(StepAnswer(False, ready_at=ready_at))

    async def _find_ready_time(self, call: LeasedCall, wait: StoredStep, now: int) -> int | None:
        """Return since when a signal or its timeout can end a wait, or None if neither can."""
        arrived_at = await self._steps.find_signal_time(call.ref, wait.position, now)
        if arrived_at is None and wait.wake_at is not None and wait.wake_at <= now:
            return wait.wake_at
        return arrived_at

    async def _add(self, call: LeasedCall, step: StoredStep) -> StoredStep:
        """Store a step and return it, or return the matching step that an earlier attempt or call stored."""
        if await self._steps.add(call.session, call.ref, step):
            return step
        stored = await self._steps.find(call.ref, step.position)
        if stored is None:
            raise _lease_lost_error(call)
        # New code may change which signals a workflow's wait accepts.
        is_renamed = bool(stored.names or step.names) and stored.name != step.name
        _check_step_matches(stored, step.kind, stored.name if is_renamed else step.name)
        if is_renamed:
            await self._steps.rename_wait(call.session, call.ref, step)
        return stored

    async def _load_outcome(self, step: StoredStep) -> StepAnswer:
        value = (step.value or "null").encode() if step.blob is None else await self._blobs.get(step.blob)
        if len(value) > WHOLE_RESULT_BYTES:  # It has been verified now, which its parts are not.
            return StepAnswer(True, types=step.types, size=len(value))
        if step.signal is None:
            return StepAnswer(True, msgspec.Raw(value), is_timed_out=step.kind is StepKind.WAIT, types=step.types)
        return StepAnswer(True, msgspec.Raw(value), signal=step.signal_name or step.name, types=step.types)


def _count_bytes(size: int) -> int:
    """Exempt short results, so that they need no further read and write. ``MAX_STEPS`` bounds their total."""
    return size if size > SHORT_RESULT_BYTES else 0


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
