"""Triggers: endpoints for incoming webhooks, where each message starts one job."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus

import msgspec

from blixard.core.services.disk_space import DiskSpaceService
from blixard.core.services.jobs.blob_access import BlobAccess
from blixard.core.services.jobs.job_input import JobInputService
from blixard.core.services.jobs.submissions import SubmissionService
from blixard.core.services.views import check_page_limit, mask_environment, to_datetime, to_optional_datetime
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.core.storage.repositories.triggers import StoredTrigger, TriggerRepository
from blixard.core.storage.sealing import KeySource
from blixard.core.storage.slices import map_in_turns
from blixard.domain.clock import Clock
from blixard.domain.delivery import DeliverySource, check_secret, find_verification_error, identify_delivery
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.domain.job import NewJob
from blixard.domain.network.webhook import SECRET_BYTES, encode_secret
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.limits import MAX_INLINE_ARGUMENTS_BYTES, MAX_TRIGGERS
from blixard.domain.state_machine import JobState
from blixard.domain.trigger import DeliveryOutcome, Trigger, check_trigger, prepend_event
from blixard.domain.values.json_depth import check_depth
from blixard.errors import (
    CallerError,
    ConfigError,
    Conflict,
    ConstraintFailed,
    InvalidRequest,
    LimitExceeded,
    StoreFull,
    TriggerNotFound,
    Unauthenticated,
)
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.triggers import (
    DELIVER,
    DeliveryReply,
    PutTriggerReply,
    PutTriggerRequest,
    RotateTriggerRequest,
    TriggerDelivery,
    TriggerState,
    TriggerView,
)

OLD_SECRET_SECONDS = 24 * 3600
"""How long the previous secret stays valid after a rotation. Matches how long Stripe signs with both."""
DEFAULT_DELIVERY_LIMIT = 100
MAX_STORED_LENGTH = 200
"""Maximum stored length of an event type or a reason."""
_REPLAY_HINT = "give each event a distinct body, such as with a timestamp in client_payload"


class IncomingEvent(msgspec.Struct, frozen=True):
    """An event as its job receives it. ``data`` is the sender's payload."""

    type: str
    id: str
    data: msgspec.Raw


class _RejectionCount(msgspec.Struct):
    """A count of rejected messages that has not been stored yet. The other fields describe the latest message."""

    count: int = 0
    at: int = 0
    fault: str = ""
    status: int = 0


def delivery_job_id(trigger_id: str, delivery: str) -> str:
    """Return the id of the job that a message starts. Redeliveries map to the same id."""
    return f"{trigger_id}.{hashlib.sha256(delivery.encode()).hexdigest()[:16]}"


class TriggerService:
    def __init__(
        self,
        triggers: TriggerRepository,
        jobs: JobRepository,
        submissions: SubmissionService,
        inputs: JobInputService,
        blobs: BlobAccess,
        disk: DiskSpaceService,
        keys: KeySource,
        clock: Clock,
    ) -> None:
        self._triggers = triggers
        self._jobs = jobs
        self._submissions = submissions
        self._inputs = inputs
        self._blobs = blobs
        self._disk = disk
        self._keys = keys
        self._clock = clock
        self._auth_failures: dict[str, _RejectionCount] = {}
        """Messages with an invalid signature, by trigger id. Only existing triggers have entries."""
        self._rejections: dict[str, _RejectionCount] = {}
        """Messages that were too large, not JSON or a possible replay, by trigger id."""
        self._dummy_trigger: StoredTrigger | None = None

    async def put(self, namespace: str, name: str, request: PutTriggerRequest) -> PutTriggerReply:
        """Store a trigger. Idempotent. A generated secret is returned only once and stored encrypted.

        Raises ``InvalidRequest``, ``LimitExceeded``, ``BlobNotFound``, or ``Conflict`` if a different trigger has this
        name and ``replace`` is not set.
        """
        check_id(name, field="name")
        check_trigger(request.trigger)
        if request.secret is not None:
            check_secret(request.trigger.source, request.secret)
        spec = await self._submissions.resolve_image(namespace, request.trigger.spec)
        trigger = _enable_stdin(msgspec.structs.replace(request.trigger, spec=spec))
        await self._submissions.check(namespace, SubmitRequest(spec=trigger.spec, jobs=[trigger.job]))
        found = await self._triggers.find(namespace, name, self._clock.now())
        if found is None:
            return await self._add(namespace, name, trigger, request.secret)
        if not _is_equivalent(found.trigger, trigger):
            if not request.replace:
                raise Conflict(
                    f"a trigger named {name!r} already exists with different settings or code",
                    hint="choose another name, or pass --replace, which keeps its URL and secret",
                )
            if found.trigger.source is not trigger.source:
                raise Conflict(
                    f"trigger {name!r} accepts {found.trigger.source} messages",
                    hint=f"create a separate trigger for {trigger.source}, which uses a different secret format",
                )
            await self._triggers.update(found.id, trigger, self._clock.now())
        if request.secret is not None:
            await self._replace_secret(found.id, request.secret, OLD_SECRET_SECONDS)
        return PutTriggerReply(trigger=await self.show(namespace, name), secret=None)

    async def _add(self, namespace: str, name: str, trigger: Trigger, supplied_secret: str | None) -> PutTriggerReply:
        secret = supplied_secret or _new_secret()
        trigger_id, now = new_id("trg"), self._clock.now()
        ring = await asyncio.to_thread(self._keys.ring)
        new = StoredTrigger(
            id=trigger_id,
            namespace=namespace,
            name=name,
            source=trigger.source,
            body=msgspec.json.encode(trigger).decode(),
            secret=await asyncio.to_thread(ring.seal, secret.encode(), _encryption_context(trigger_id)),
            created_at=now,
            updated_at=now,
        )
        if not await self._triggers.add(new, MAX_TRIGGERS):
            if await self._triggers.find(namespace, name, now) is None:
                raise LimitExceeded(
                    f"the limit of {MAX_TRIGGERS} triggers has been reached (MAX_TRIGGERS)", field="name"
                )
            raise Conflict(f"a trigger named {name!r} already exists", hint="choose another name")
        reveal_secret = (
            supplied_secret is None and trigger.source is not DeliverySource.STRIPE
        )  # Stripe generates its own secret
        return PutTriggerReply(trigger=await self.show(namespace, name), secret=secret if reveal_secret else None)

    async def _replace_secret(self, trigger_id: str, secret: str, seconds: int) -> None:
        """Replace a trigger's secret. The old one stays valid for ``seconds``."""
        ring = await asyncio.to_thread(self._keys.ring)
        sealed = await asyncio.to_thread(ring.seal, secret.encode(), _encryption_context(trigger_id))
        now = self._clock.now()
        await self._triggers.rotate(trigger_id, sealed, old_until=now + seconds * 1_000_000, now=now)
        self._auth_failures.pop(trigger_id, None)

    async def rotate(self, namespace: str, name: str, request: RotateTriggerRequest) -> PutTriggerReply:
        """Replace a trigger's secret with the supplied one, or generate one and return it once.

        Raises ``TriggerNotFound``.
        """
        found = await self._find(namespace, name)
        if request.secret is not None:
            check_secret(found.trigger.source, request.secret)
        elif found.source is DeliverySource.STRIPE:
            raise InvalidRequest(
                "Stripe generates its own signing secret and shows it next to the endpoint URL",
                field="secret",
                hint=f"store that secret with `blixard trigger rotate {name} --signing-secret -`",
            )
        secret = request.secret or _new_secret()
        await self._replace_secret(found.id, secret, 0 if request.at_once else OLD_SECRET_SECONDS)
        return PutTriggerReply(trigger=await self.show(namespace, name), secret=None if request.secret else secret)

    async def triggers(self, namespace: str) -> list[TriggerView]:
        """Return all triggers, without their secrets."""
        return await map_in_turns(trigger_view, await self._triggers.list_all(namespace, self._clock.now()))

    async def show(self, namespace: str, name: str) -> TriggerView:
        """Return one trigger. Raises ``TriggerNotFound``."""
        return trigger_view(await self._find(namespace, name))

    async def pause(self, namespace: str, name: str) -> TriggerView:
        """Pause a trigger: messages are accepted but start no jobs. Idempotent. Raises ``TriggerNotFound``."""
        return await self._set_paused(namespace, name, is_paused=True)

    async def resume(self, namespace: str, name: str) -> TriggerView:
        """Resume starting jobs for new messages. Idempotent. Raises ``TriggerNotFound``."""
        return await self._set_paused(namespace, name, is_paused=False)

    async def _set_paused(self, namespace: str, name: str, *, is_paused: bool) -> TriggerView:
        check_id(name, field="name")
        if not await self._triggers.pause(namespace, name, self._clock.now(), is_paused=is_paused):
            raise TriggerNotFound(name)
        return await self.show(namespace, name)

    async def remove(self, namespace: str, name: str) -> None:
        """Delete a trigger but keep its jobs. Raises ``TriggerNotFound``."""
        if not await self._triggers.remove(namespace, check_id(name, field="name")):
            raise TriggerNotFound(name)

    async def deliveries(
        self, namespace: str, name: str, *, limit: int = DEFAULT_DELIVERY_LIMIT
    ) -> list[TriggerDelivery]:
        """Return a trigger's recent authenticated messages, newest first. Raises ``TriggerNotFound``."""
        check_page_limit(limit)
        found = await self._find(namespace, name)
        return [
            TriggerDelivery(
                id=delivery.id,
                type=delivery.type,
                at=delivery.at,
                outcome=delivery.outcome,
                job=delivery_job_id(found.id, delivery.id) if delivery.outcome is DeliveryOutcome.STARTED else None,
                reason=delivery.reason,
            )
            for delivery in await self._triggers.deliveries(found.id, limit)
        ]

    async def _find(self, namespace: str, name: str) -> StoredTrigger:
        found = await self._triggers.find(namespace, check_id(name, field="name"), self._clock.now())
        if found is None:
            raise TriggerNotFound(name)
        return found

    async def deliver(self, trigger_id: str, headers: Mapping[str, str], body: bytes) -> DeliveryReply:
        """Start the job for a message, once, however often it is redelivered. Header names must be lowercase.

        Raises the same ``Unauthenticated`` error for an invalid signature and for an unknown trigger, and ``Conflict``
        if another message from GitHub has started a job with this body. Otherwise raises the same errors as ``submit``.
        """
        found = await self._triggers.find_by_id(trigger_id, self._clock.now())
        fault = await asyncio.to_thread(self._verify_signature, found, headers, body)
        if found is None or fault:
            if found is not None:
                self._count_auth_failure(found.id, fault)
            raise _unauthenticated_error()
        self._auth_failures.pop(found.id, None)
        try:
            payload = _parse_body(body)
        except InvalidRequest as error:
            await self.count_rejection(found.id, HTTPStatus.BAD_REQUEST, error.message)
            raise
        kind, delivery = identify_delivery(found.source, headers, body, payload)
        if found.source is not DeliverySource.GITHUB:
            return await self._handle(found, kind, delivery, body, payload)
        # GitHub signs neither the id nor the type, so a replay could forge them. Bind each body to the id and type of
        # its first delivery.
        claimed, digest = (kind[:MAX_STORED_LENGTH], delivery), hashlib.sha256(body).hexdigest()
        first = await self._triggers.bind_body(found.id, digest, *claimed, self._clock.now())
        reply = await self._handle(found, *first, body, payload)
        if first == claimed:
            return reply
        repeated = f"same body as message {first[1]}"
        if reply.duplicate and first[1] != delivery:
            # This may also be a new event, so its loss is reported to both the sender and the trigger's owner.
            reason = f"{repeated}, so it may be a replay and started no job"
            await self.count_rejection(found.id, HTTPStatus.CONFLICT, f"{reason}; {_REPLAY_HINT}")
            raise Conflict(f"{reason}; the first one started job {reply.job}", hint=_REPLAY_HINT)
        reason = f"treated as a redelivery: {repeated}"
        return msgspec.structs.replace(reply, reason=f"{reason}: {reply.reason}" if reply.reason else reason)

    async def _handle(
        self, found: StoredTrigger, kind: str, delivery: str, body: bytes, payload: object
    ) -> DeliveryReply:
        trigger = found.trigger
        ignore_reason = "the trigger is paused" if found.is_paused else trigger.say_unwanted(kind, payload)
        if ignore_reason:
            if await self._triggers.has_started(found.id, delivery):  # before a pause, or a change of the filters
                return await self._describe_duplicate(found, delivery)
            await self._record_delivery(found, delivery, kind, DeliveryOutcome.IGNORED, ignore_reason)
            return DeliveryReply(job=None, reason=ignore_reason)
        event = msgspec.json.encode(IncomingEvent(kind, delivery, msgspec.Raw(msgspec.json.format(body, indent=-1))))
        try:
            is_new = await self._start(found, trigger, kind, delivery, event)
        except (CallerError, StoreFull) as error:
            await self._record_delivery(found, delivery, kind, DeliveryOutcome.FAILED, error.message)
            raise
        if not is_new:
            return await self._describe_duplicate(found, delivery)
        return DeliveryReply(job=delivery_job_id(found.id, delivery), reason=None)

    async def _describe_duplicate(self, found: StoredTrigger, delivery: str) -> DeliveryReply:
        job_id = delivery_job_id(found.id, delivery)
        job = await self._jobs.find_by_id(found.namespace, job_id)
        state = None if job is None else job.state
        reason = f"duplicate: this message has already started its job, which is {state or 'deleted'}"
        if state in {JobState.FAILED, JobState.CANCELLED}:
            reason += f"; to run it again, use `blixard retry {job_id}`"
        return DeliveryReply(job=job_id, reason=reason, duplicate=True, state=state)

    def _verify_signature(self, found: StoredTrigger | None, headers: Mapping[str, str], body: bytes) -> str:
        """Return why a message fails authentication, or an empty string if it passes.

        An unknown trigger takes as long as a known one, so timing does not reveal which triggers exist.
        """
        try:
            ring = self._keys.ring(create=False) if found is None else self._keys.ring_for(found.secret)
        except ConfigError as error:  # for example, after a restore without the key file
            return error.message
        if self._dummy_trigger is None:
            sealed = ring.seal(_new_secret().encode(), _encryption_context(""))
            self._dummy_trigger = StoredTrigger(
                id="",
                namespace="",
                name="",
                source=DeliverySource.GITHUB,
                body="",
                secret=sealed,
                created_at=0,
                updated_at=0,
            )
        stored = found or self._dummy_trigger
        try:
            current = ring.open(stored.secret, _encryption_context(stored.id)).decode()
        except ConfigError as error:
            return error.message
        candidates = [current, current]
        if stored.old_secret:
            with suppress(ConfigError):  # The secret may have been rotated because the old key was lost.
                candidates[1] = ring.open(stored.old_secret, _encryption_context(stored.id)).decode()
        return find_verification_error(stored.source, candidates, headers, body, self._clock.now() / 1e6)

    async def _start(self, found: StoredTrigger, trigger: Trigger, kind: str, delivery: str, event: bytes) -> bool:
        """Atomically store a message and its job, or return False if the message has already started one.

        The job's input is stored first, so the job never waits for it.
        """
        await self._disk.check()
        job = msgspec.structs.replace(trigger.job, id=delivery_job_id(found.id, delivery))
        if isinstance(trigger.spec.payload, FunctionPayload):
            job = await self._attach_arguments(found.namespace, job, prepend_event(job.arguments, event))
        else:
            await self._inputs.store(found.namespace, job.id or "", event + b"\n")
        record = self._triggers.build_delivery_write(
            found.id, delivery, kind[:MAX_STORED_LENGTH], DeliveryOutcome.STARTED, None, self._clock.now()
        )
        request = SubmitRequest(spec=trigger.spec, jobs=[job])
        try:
            await self._submissions.submit_with_writes(
                found.namespace, request, [record], actor=found.actor, is_charged=True
            )
        except ConstraintFailed:
            if await self._triggers.has_started(found.id, delivery):
                return False
            if await self._triggers.find_by_id(found.id, self._clock.now()) is None:  # deleted concurrently
                raise _unauthenticated_error() from None
            raise
        return True

    async def _attach_arguments(self, namespace: str, job: NewJob, arguments: bytes) -> NewJob:
        check_depth("the message", arguments, "body")
        if len(arguments) <= MAX_INLINE_ARGUMENTS_BYTES:
            return msgspec.structs.replace(job, arguments=msgspec.Raw(arguments))
        digest = await self._blobs.put(namespace, arguments)
        return msgspec.structs.replace(job, arguments=msgspec.Raw(b"[]"), arguments_blob=digest)

    async def _record_delivery(
        self, found: StoredTrigger, delivery: str, kind: str, outcome: DeliveryOutcome, reason: str
    ) -> None:
        write = self._triggers.build_delivery_write(
            found.id, delivery, kind[:MAX_STORED_LENGTH], outcome, reason[:MAX_STORED_LENGTH], self._clock.now()
        )
        await self._triggers.apply(write)

    def _count_auth_failure(self, trigger_id: str, fault: str) -> None:
        """Count, in memory, a message that failed authentication.

        Anyone can send such messages, so they must not cause writes. A write's latency would also reveal that the
        trigger exists.
        """
        counter = self._auth_failures.setdefault(trigger_id, _RejectionCount())
        counter.count, counter.at, counter.fault = counter.count + 1, self._clock.now(), fault

    async def count_rejection(self, trigger_id: str, status: int, reason: str) -> None:
        """Count, in memory, a message that was too large, not JSON or a possible replay."""
        if await self._triggers.find_by_id(trigger_id, self._clock.now()) is not None:
            count = self._rejections.get(trigger_id, _RejectionCount()).count + 1
            self._rejections[trigger_id] = _RejectionCount(
                count, self._clock.now(), reason[:MAX_STORED_LENGTH], int(status)
            )

    async def flush_rejections(self) -> dict[str, int]:
        """Flush the counts of unauthenticated and rejected messages to the store."""
        rejections, self._rejections = self._rejections, {}
        for trigger_id, counter in rejections.items():
            await self._triggers.record_rejections(trigger_id, counter.count, counter.at, counter.status, counter.fault)
        auth_failures, self._auth_failures = self._auth_failures, {}
        for trigger_id, counter in auth_failures.items():
            await self._triggers.record_auth_failures(trigger_id, counter.count, counter.at, counter.fault)
        return {"deliveries_refused": sum(counter.count for counter in auth_failures.values())}


def _unauthenticated_error() -> Unauthenticated:
    return Unauthenticated("the message could not be authenticated")


def _new_secret() -> str:
    return encode_secret(secrets.token_bytes(SECRET_BYTES))


def _encryption_context(trigger_id: str) -> str:
    return f"trigger:{trigger_id}"


def _enable_stdin(trigger: Trigger) -> Trigger:
    """Return the trigger with standard input enabled, unless its job is a function."""
    if isinstance(trigger.spec.payload, FunctionPayload):
        return trigger
    return msgspec.structs.replace(trigger, spec=msgspec.structs.replace(trigger.spec, stdin=True))


def _is_equivalent(stored: Trigger, requested: Trigger) -> bool:
    """Compare two triggers as normalized JSON, so that 1 and 1.0 are equal."""
    text = msgspec.json.encode(msgspec.json.decode(msgspec.json.encode(requested), type=Trigger))
    return text == msgspec.json.encode(stored)


def _parse_body(body: bytes) -> object:
    try:
        payload: object = msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(f"the message is not valid JSON: {error}", field="body") from None
    except RecursionError:
        raise InvalidRequest("the message is nested too deeply", field="body") from None
    return payload


def trigger_view(stored: StoredTrigger) -> TriggerView:
    trigger = stored.trigger
    return TriggerView(
        name=stored.name,
        id=stored.id,
        namespace=stored.namespace,
        state=TriggerState.PAUSED if stored.is_paused else TriggerState.ACTIVE,
        source=trigger.source,
        events=trigger.events,
        where=trigger.where,
        spec=mask_environment(trigger.spec),
        job=trigger.job,
        path=DELIVER.url(trigger=stored.id),
        received=stored.received,
        started=stored.started,
        refused=stored.refused,
        refused_at=to_optional_datetime(stored.refused_at),
        fault=stored.fault,
        problem=stored.problem,
        rejected=stored.rejected,
        rejected_at=to_optional_datetime(stored.rejected_at),
        rejected_reason=stored.rejected_reason,
        created_at=to_datetime(stored.created_at),
        updated_at=to_datetime(stored.updated_at),
    )
