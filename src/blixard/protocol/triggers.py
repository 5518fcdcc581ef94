"""Messages and routes for triggers."""

from __future__ import annotations

import datetime as dt
import enum

import msgspec

from blixard.domain.delivery import DeliverySource
from blixard.domain.job import NewJob
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.trigger import DeliveryOutcome, Trigger
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, Route


class TriggerState(enum.StrEnum):
    ACTIVE = "active"
    PAUSED = "paused"


class PutTriggerRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Create a trigger, or ``replace`` an existing one with the same name, which keeps its URL.

    ``secret`` is the sender's signing secret. By default, one is generated.
    """

    trigger: Trigger
    secret: str | None = None
    replace: bool = False


class TriggerView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The definition and status of a trigger. Environment values in the spec are masked.

    ``path`` is where this server accepts its deliveries. ``received`` counts verified deliveries, of which ``started``
    became jobs. ``problem`` explains why the last job was rejected.

    ``refused`` counts consecutive deliveries that failed verification, most recently at ``refused_at`` because of
    ``fault``. ``rejected`` counts all deliveries that were too large, not JSON or a possible replay, most recently at
    ``rejected_at`` because of ``rejected_reason``.
    """

    name: str
    id: str
    namespace: str
    state: TriggerState
    source: DeliverySource
    events: tuple[str, ...]
    where: dict[str, tuple[str, ...]]
    spec: JobSpec
    job: NewJob
    path: str
    received: int
    started: int
    refused: int
    refused_at: dt.datetime | None
    fault: str | None
    problem: str | None
    created_at: dt.datetime
    updated_at: dt.datetime
    rejected: int = 0
    rejected_at: dt.datetime | None = None
    rejected_reason: str | None = None


class PutTriggerReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The stored trigger. If a ``secret`` was generated, it is returned only here."""

    trigger: TriggerView
    secret: str | None


class RotateTriggerRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Rotate a trigger's secret. The old secret stays valid for a day, unless ``at_once`` is true."""

    secret: str | None = None
    at_once: bool = False


class TriggerDelivery(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A verified delivery. ``id`` is the sender's delivery id. If there is no ``job``, ``reason`` explains why."""

    id: str
    type: str
    at: dt.datetime
    outcome: DeliveryOutcome
    job: str | None
    reason: str | None


class DeliveryReply(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """The response to a delivery: the job that it started, or the reason why it started no new job.

    A redelivery is a ``duplicate``. Its ``job`` is that of the first delivery, and has this ``state`` unless it has
    been deleted.
    """

    job: str | None
    reason: str | None
    duplicate: bool = False
    state: JobState | None = None


PUT_TRIGGER = Route(
    name="put_trigger",
    summary="Create or replace a trigger, which starts jobs from incoming webhooks; a new secret is shown only once",
    method="PUT",
    path="/triggers/{trigger}",
    request=PutTriggerRequest,
    reply=PutTriggerReply,
    served_by="triggers.put",
    scopes=ADMIN_SCOPE,
    example={
        "trigger": {
            "source": "github",
            "events": ["push"],
            "where": {"ref": ["refs/heads/main"]},
            "spec": {"name": "deploy", "payload": {"kind": "command", "argv": ["make", "deploy"]}},
        }
    },
)
TRIGGERS = Route(
    name="triggers",
    summary="List triggers",
    method="GET",
    path="/triggers",
    request=NOTHING,
    reply=list[TriggerView],
    served_by="triggers.triggers",
    scopes=ADMIN_SCOPE,
)
TRIGGER = Route(
    name="trigger",
    summary="Get a trigger",
    method="GET",
    path="/triggers/{trigger}",
    request=NOTHING,
    reply=TriggerView,
    served_by="triggers.show",
    scopes=ADMIN_SCOPE,
)
REMOVE_TRIGGER = Route(
    name="remove_trigger",
    summary="Delete a trigger, keeping its jobs",
    method="DELETE",
    path="/triggers/{trigger}",
    request=NOTHING,
    reply=NOTHING,
    served_by="triggers.remove",
    scopes=ADMIN_SCOPE,
    status=204,
)
PAUSE_TRIGGER = Route(
    name="pause_trigger",
    summary="Pause a trigger; messages are accepted but start no jobs",
    method="POST",
    path="/triggers/{trigger}/pause",
    request=NOTHING,
    reply=TriggerView,
    served_by="triggers.pause",
    scopes=ADMIN_SCOPE,
)
RESUME_TRIGGER = Route(
    name="resume_trigger",
    summary="Resume a trigger",
    method="POST",
    path="/triggers/{trigger}/resume",
    request=NOTHING,
    reply=TriggerView,
    served_by="triggers.resume",
    scopes=ADMIN_SCOPE,
)
ROTATE_TRIGGER = Route(
    name="rotate_trigger",
    summary="Rotate a trigger's secret; a generated secret is shown only once",
    method="POST",
    path="/triggers/{trigger}/secret",
    request=RotateTriggerRequest,
    reply=PutTriggerReply,
    served_by="triggers.rotate",
    scopes=ADMIN_SCOPE,
    example={},
)
TRIGGER_DELIVERIES = Route(
    name="trigger_deliveries",
    summary="List a trigger's recent deliveries",
    method="GET",
    path="/triggers/{trigger}/deliveries",
    request=NOTHING,
    reply=list[TriggerDelivery],
    served_by="triggers.deliveries",
    scopes=ADMIN_SCOPE,
)
DELIVER = Route(
    name="deliver",
    summary="Receive a webhook message, authenticated by its signature",
    method="POST",
    path="/in/{trigger}",
    request=bytes,
    reply=DeliveryReply,
    status=202,
    audit_writes=False,
)
