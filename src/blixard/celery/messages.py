"""How a Celery message is stored as a job. Later releases must still run these jobs."""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
import re
import time
from typing import Any  # Messages are arbitrary JSON.

import kombu
import msgspec
from celery import Celery
from celery.exceptions import InvalidTaskError
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from blixard.celery.broker import Broker, get_client
from blixard.celery.history import POSTPONED
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_RETRIES, MIB
from blixard.domain.spec import JobSpec
from blixard.domain.text.spec_text import CALL_HEADER, MAX_DECLARED_CALL
from blixard.domain.text.spellings import make_printable
from blixard.errors import LimitExceeded
from blixard.protocol.jobs import JobDetail

Envelope = dict[str, Any]
"""A message as Kombu's virtual transports store it, with its body in base64."""
PROCESS_MODULE = "blixard.celery.worker.process"
"""Identifies Celery's jobs in stored specs. No such module exists, since a worker reads only their arguments."""
MAX_MESSAGE_BYTES = 30 * MIB
"""Size of an encoded message. It is below ``MAX_CALL_BYTES``, so that the sender learns of the limit."""
LEVEL_POINTS = 80
"""Priority points for each of Celery's first ten levels. Levels 10 to 255 get one point each."""
_RETRY = RetryPolicy(retries=MAX_RETRIES, max_lost=MAX_RETRIES, retry_on=(POSTPONED,))
"""Interrupted jobs always return to a worker, since only it knows whether their task may run again."""
_USABLE_ID = re.compile(r"(?!(job|map|sch|box)_)\w[\w-]{0,47}", re.ASCII)


@functools.lru_cache(4096)
def make_spec(broker: Broker, task: str, queue: str) -> JobSpec:
    return JobSpec(
        name=_make_name(task),
        payload=FunctionPayload(function=f"{PROCESS_MODULE}:run_task"),
        queue=queue,
        requirements=JobRequirements(app=broker.app, isolation=Isolation.MINIMAL),
        retry=_RETRY,
        tags=(broker.app,),
    )


def make_new_job(broker: Broker, app: Celery, envelope: Envelope) -> NewJob:
    """Return the job of a message. Raises ``LimitExceeded``."""
    headers = envelope["headers"]
    arguments = encode_argument(envelope)
    if len(arguments) > MAX_MESSAGE_BYTES:
        message = f"the encoded message is {len(arguments)} bytes; the limit is {MAX_MESSAGE_BYTES // MIB} MiB"
        raise LimitExceeded(message, hint="store large data elsewhere, and pass a reference")
    return NewJob(
        id=make_job_id(headers["id"], headers.get("retries")),
        arguments=arguments,
        priority=convert_priority(broker, envelope["properties"].get("priority")),
        run_at=_convert_eta(app, headers.get("eta")),
        headers={CALL_HEADER: describe_task(headers)},
    )


def make_job_id(task_id: object, retries: int | None = None) -> str:
    """Return the ID of a task's job, or of one of its retries. Unusual task IDs are hashed."""
    text = str(task_id)
    base = text if _USABLE_ID.fullmatch(text) else _hash(text.encode(errors="replace"))[:32]
    return f"{base}:{retries}" if retries else base


def strip_suffix(job_id: str) -> str:
    """Return the ID of the first job of the same task."""
    return job_id.partition(":")[0]


def make_spare_id(job: NewJob) -> str:
    """Return the ID to use if another message has the job's own, as after ``Task.replace``."""
    assert job.id is not None
    return f"{strip_suffix(job.id)}:{_hash(bytes(job.arguments))[:15]}"


def convert_priority(broker: Broker, priority: int | str | None) -> int:
    level = min(max(int(priority or 0), 0), 255)
    points = min(level, 9) * LEVEL_POINTS
    return -points if broker.priorities == "redis" else points + max(level - 9, 0)


def describe_task(headers: dict[str, Any]) -> str:
    """Return a call such as ``shop.add(1, 2)``, from the texts that Celery logs in place of the real arguments."""
    # Other libraries may omit the text. A search counts an abbreviated call as one that it could not check.
    positional = "..." if headers.get("argsrepr") is None else str(headers["argsrepr"])
    if positional[:1] + positional[-1:] in {"()", "[]"}:
        positional = positional[1:-1].removesuffix(",")
    parts = [positional] if positional else []
    if headers.get("kwargsrepr") not in (None, "", "{}"):
        parts.append(f"**{headers['kwargsrepr']}")
    text = f"{_make_name(headers['task'])}({', '.join(parts)})"
    if headers.get("shadow"):
        text += f" as {headers['shadow']}"
    return make_printable(text)[:MAX_DECLARED_CALL]


def encode_argument(value: object) -> msgspec.Raw:
    """Return the arguments of a job. The value is a string of Kombu's JSON, which preserves dates and UUIDs."""
    return msgspec.Raw(msgspec.json.encode([[json.dumps(value)], {}]))


def read_argument(job: JobDetail) -> Any:
    """Return the only argument of a job, or None if it has others."""
    data = get_client().get_blob(job.arguments_blob) if job.arguments_blob else bytes(job.arguments)
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(data, type=tuple[tuple[str], object])[0][0]
    return None


def follow_move(envelope: Envelope, queue: str) -> None:
    """Address a message to the queue that its job was moved to, since Celery sends a retry to the same address."""
    if envelope.get("queue", queue) != queue:
        envelope["properties"]["delivery_info"].update(exchange="", routing_key=queue)


def decode_message(app: Celery, text: str, queue: str) -> kombu.Message:
    """Return the message of a job in ``queue``, subject to ``accept_content``. Raises ``InvalidTaskError``."""
    try:
        envelope = json.loads(text)
        hash((envelope["headers"]["task"], envelope["headers"]["id"]))
        follow_move(envelope, queue)
        return kombu.Message(
            body=base64.b64decode(envelope["body"]),
            content_type=envelope["content-type"],
            content_encoding=envelope["content-encoding"],
            headers=envelope["headers"],
            properties=envelope["properties"],
            delivery_info=dict(envelope["properties"]["delivery_info"]),
            accept=prepare_accept_content(app.conf.accept_content),
        )
    except (ValueError, TypeError, KeyError, AttributeError, ArithmeticError, RecursionError) as error:
        raise InvalidTaskError(f"the job does not contain a Celery message: {error!r}") from None


def _convert_eta(app: Celery, eta: str | None) -> int | None:
    if not eta:
        return None
    moment = maybe_make_aware(maybe_iso8601(eta), app.timezone)
    # A past time would put the job ahead of those that are already waiting.
    return round(moment.timestamp() * 1e6) if moment.timestamp() > time.time() else None


def _make_name(task: str) -> str:
    return make_printable(task)[:MAX_NAME_LENGTH]


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
