"""Triggers, which start jobs in response to incoming webhooks."""

from __future__ import annotations

import enum
import fnmatch
import re

import msgspec

from blixard.domain.delivery import DeliverySource
from blixard.domain.job import NewJob
from blixard.domain.payload import Encoding, FunctionPayload, WasmPayload
from blixard.domain.rules.limits import MAX_INLINE_ARGUMENTS_BYTES, MAX_TRIGGER_CONDITIONS
from blixard.domain.spec import JobSpec, check_text
from blixard.errors import InvalidRequest, LimitExceeded

PING = "ping"
"""Event type that GitHub sends when a webhook is created. It starts a job only if it is listed explicitly."""
Arguments = tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]
_FOREIGN_SYNTAX = re.compile(r"[!~<>^*$\s]$|^\$?\.|(^|\.)\*\.|\[[\d*]*\]")
"""Matches syntax from other filter languages in a field path, as in ``ref!=x``, ``.ref`` or ``commits[0].id``."""
_ACTION_FIELDS = {DeliverySource.GITHUB: "action", DeliverySource.GITLAB: "object_attributes.action"}
_arguments_decoder = msgspec.json.Decoder(Arguments)


class DeliveryOutcome(enum.StrEnum):
    """What happened to a verified delivery."""

    STARTED = "started"
    IGNORED = "ignored"
    """The trigger's filters did not match, or the trigger is paused."""
    FAILED = "failed"
    """The job submission was rejected."""


class Trigger(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job to start for each matching webhook delivery from ``source``.

    A function receives the event as its first argument; other programs receive it on standard input.

    ``events`` lists the event types to accept, or is empty to accept all. An entry may contain several types separated
    by commas. ``where`` maps payload fields, such as ``repository.name``, to their accepted values. In types and
    values, ``*`` is a wildcard.
    """

    source: DeliverySource
    spec: JobSpec
    job: NewJob = msgspec.field(default_factory=NewJob)
    events: tuple[str, ...] = ()
    where: dict[str, tuple[str, ...]] = {}

    @property
    def filters_actions(self) -> bool:
        """Whether an entry of ``events`` includes an action, as in GitHub's ``issues.closed``."""
        return self.source in _ACTION_FIELDS and any("." in entry for entry in self.events)

    def say_unwanted(self, kind: str, payload: object) -> str:
        """Return the reason why the event is filtered out, or an empty string if it should start a job."""
        patterns = [*self.events, *(part.strip() for entry in self.events for part in entry.split(",") if part.strip())]
        action = find_text(payload, _ACTION_FIELDS[self.source]) if self.filters_actions else None
        full = f"{kind}.{action[:100]}" if action else kind
        if patterns and not any(_matches(full if "." in pattern else kind, pattern) for pattern in patterns):
            return f"the event type is {full or 'unknown'}"
        if self.source is DeliverySource.GITHUB and kind == PING and PING not in patterns:
            return "the message is a ping event"
        for field, allowed in self.where.items():
            actual = find_text(payload, field)
            if actual is None or not any(_matches(actual, pattern) for pattern in allowed):
                return f"the event has no {field}" if actual is None else f"the event's {field} is {actual[:100]}"
        return ""

    def find_warnings(self) -> list[str]:
        """Return a warning for each filter that is valid, but probably not what was meant."""
        warnings = [
            f"{field} must be exactly {value!r}; repeat FIELD=VALUE for each alternative; * is the only wildcard"
            for field, values in self.where.items()
            for value in values
            if re.search(r"[,|]|^[=^~ ]", value)
        ]
        if self.source is DeliverySource.GITHUB:
            warnings += [
                f"GitHub has no event type {entry!r}; types look like pull_request or pull_request.opened"
                for entry in self.events
                if not re.fullmatch(r"[a-z0-9_*]+(\.[a-z0-9_*]+)?( *, *([a-z0-9_*]+(\.[a-z0-9_*]+)?)?)*", entry)
            ]
        return warnings


def _matches(text: str, pattern: str) -> bool:
    """Match a pattern in which only ``*`` is special, because values like ``dependabot[bot]`` are common."""
    return fnmatch.fnmatchcase(text, re.sub(r"[?\[]", r"[\g<0>]", pattern)) if "*" in pattern else text == pattern


def find_text(payload: object, field: str) -> str | None:
    """Return the value at a path such as ``commits.0.author.name`` as a string, or None if missing or not a scalar."""
    for name in field.split("."):
        if isinstance(payload, dict) and name in payload:
            payload = payload[name]
        elif isinstance(payload, list) and name.isascii() and name.isdecimal() and int(name[:9]) < len(payload):
            payload = payload[int(name[:9])]
        else:
            return None
    if isinstance(payload, str):
        return payload
    return None if isinstance(payload, dict | list) else msgspec.json.encode(payload).decode()


def check_trigger(trigger: Trigger) -> None:
    """Raise ``InvalidRequest`` for the first invalid field. The spec and job are validated with other submissions."""
    for field, conditions in (("events", trigger.events), ("where", trigger.where)):
        if len(conditions) > MAX_TRIGGER_CONDITIONS:
            raise LimitExceeded(
                f"{field} has {len(conditions)} entries; the limit is {MAX_TRIGGER_CONDITIONS} "
                "(MAX_TRIGGER_CONDITIONS)",
                field=field,
            )
    for kind in trigger.events:
        check_text("events", kind)
    for name, values in trigger.where.items():
        check_text("where", name)
        if _FOREIGN_SYNTAX.search(name):
            raise InvalidRequest(
                f"{name!r} is not a valid field path, so no event would match",
                field="where",
                hint="use FIELD=VALUE with a path such as commits.0.id; = is the only operator, and * matches any text",
            )
        if not 1 <= len(values) <= MAX_TRIGGER_CONDITIONS:
            raise LimitExceeded(
                f"{name} must have 1 to {MAX_TRIGGER_CONDITIONS} values (MAX_TRIGGER_CONDITIONS), got {len(values)}",
                field="where",
            )
        for value in filter(None, values):
            check_text("where", value)
    if trigger.job.id is not None or trigger.job.run_at is not None:
        raise InvalidRequest("a trigger's job cannot set id or run_at", field="job", hint="omit them")
    _check_program(trigger)


def _check_program(trigger: Trigger) -> None:
    """Raise ``InvalidRequest`` if the trigger's job cannot receive an event."""
    payload = trigger.spec.payload
    if isinstance(payload, WasmPayload) and payload.function is not None:
        raise InvalidRequest(
            "an exported Wasm function accepts only numbers, so it cannot receive an event",
            field="spec.payload",
            hint="run the module itself, which reads the event from standard input",
        )
    if not isinstance(payload, FunctionPayload):
        return
    if payload.encoding not in {Encoding.JSON, Encoding.TYPED}:
        raise InvalidRequest(
            "events are JSON, which this encoding does not support",
            field="spec.payload.encoding",
            hint="choose json or typed",
        )
    if trigger.job.arguments_blob is not None:
        raise LimitExceeded(
            f"additional arguments are limited to {MAX_INLINE_ARGUMENTS_BYTES} bytes (MAX_INLINE_ARGUMENTS_BYTES)",
            field="job.arguments",
        )
    if trigger.job.types is not None:
        raise InvalidRequest("a trigger's additional arguments must be plain JSON", field="job.types")
    _read_arguments(trigger.job.arguments)


def _read_arguments(stored: msgspec.Raw) -> Arguments:
    if bytes(stored) == b"[]":
        return [], {}
    try:
        arguments: Arguments = _arguments_decoder.decode(stored)
    except msgspec.MsgspecError as error:
        raise InvalidRequest(f"the arguments must be [args, kwargs]: {error}", field="job.arguments") from None
    return arguments


def prepend_event(stored: msgspec.Raw, event: bytes) -> bytes:
    """Return a function's stored arguments with the JSON-encoded event prepended."""
    positional, named = _read_arguments(stored)
    return msgspec.json.encode(([msgspec.Raw(event), *positional], named))
