"""Converts the bodies of commands, replies and events to and from the plain JSON of a topic."""

from __future__ import annotations

import contextlib
import json
from typing import Any  # Bodies are arbitrary JSON.

import msgspec
from celery.utils.saferepr import saferepr
from kombu import serialization
from kombu.utils import json as kombu_json
from kombu.utils.encoding import safe_repr

from blixard.celery.messages import Envelope
from blixard.celery.native.patterns import check_pattern
from blixard.domain.rules.limits import KIB, MAX_PUBLISH_BYTES
from blixard.domain.spec import check_queue
from blixard.protocol.topics import TopicKind, TopicMessage

MAX_REPLY_BYTES = MAX_PUBLISH_BYTES - 4 * KIB
"""Leaves space for the reply's topic and headers."""
MAX_REPLY_DEPTH = 50
ABBREVIATED_LENGTH = 1024
"""Celery's default for ``argsrepr``."""
MAX_CLOCK = 2**62


class _ReplyAddress(msgspec.Struct):
    exchange: str
    routing_key: str


class _Command(msgspec.Struct):
    """After a malformed command, Celery would replace its mailbox, and miss the commands that follow."""

    method: str
    arguments: dict[str, Any] | None = None
    destination: list[str] | None = None
    pattern: str | None = None
    matcher: str | None = None
    reply_to: _ReplyAddress | None = None
    ticket: str | None = None


def read_body(message: Envelope) -> Any:
    """Return the body of a message that this process has just serialized."""
    content_type = message["content-type"]
    return serialization.loads(message["body"], content_type, message["content-encoding"], accept={content_type})


def make_plain(value: object) -> Any:
    """Return a value as plain JSON data, with Kombu's notation for dates and UUIDs."""
    return json.loads(kombu_json.dumps(value))


def restore(value: object) -> Any:
    """Reverse ``make_plain``."""
    return kombu_json.loads(json.dumps(value))


def decode(message: TopicMessage, exchange: str) -> tuple[Any, dict[str, Any]]:
    """Return the body and headers of a command, reply or event. Raises any error if they are malformed."""
    body = restore(message.body)
    headers = restore(message.headers)
    _reset_invalid_clock(headers)
    if message.kind is TopicKind.COMMANDS:
        _check_command(msgspec.convert(body, _Command), exchange)
    elif message.kind is TopicKind.REPLIES:
        msgspec.convert(body, dict[str, Any])
    else:
        for event in body if isinstance(body, list) else [body]:
            _reset_invalid_clock(event)
    return body, headers


def _check_command(command: _Command, exchange: str) -> None:
    address = command.reply_to
    if address and address.exchange != f"reply.{exchange}":  # The worker may publish where the sender may not.
        raise ValueError("the command names another exchange for its reply")
    if command.pattern and command.matcher:
        check_pattern(command.pattern, command.matcher)
    if command.method == "add_consumer":  # The server could refuse the worker's next registration.
        check_queue(msgspec.convert((command.arguments or {}).get("queue"), str))


def _reset_invalid_clock(fields: dict[str, Any]) -> None:
    """Protect the receiver's logical clock, which adopts this value and is part of all its later messages."""
    clock = fields.get("clock") or 0
    if not isinstance(clock, int) or clock > MAX_CLOCK:
        fields["clock"] = 0


def make_plain_reply(reply: dict[str, object]) -> Any:
    """Return a reply that a topic can carry, whatever the arguments of the tasks in it."""
    plain = _make_encodable(reply, ())
    if len(msgspec.json.encode(plain)) > MAX_REPLY_BYTES:
        plain = _abbreviate_arguments(plain)
        if (size := len(msgspec.json.encode(plain))) > MAX_REPLY_BYTES:
            return {name: {"error": f"the reply is {size} bytes; the limit is {MAX_REPLY_BYTES}"} for name in plain}
    return plain


def _make_encodable(value: object, parents: tuple[int, ...]) -> Any:
    """Like ``make_plain``, but replace the parts that JSON cannot express with their ``repr``."""
    with contextlib.suppress(TypeError, ValueError, RecursionError):
        plain = make_plain(value)
        msgspec.json.encode(plain)  # It refuses lone surrogates.
        return plain
    if id(value) in parents or len(parents) >= MAX_REPLY_DEPTH:
        return "..."
    path = (*parents, id(value))
    if isinstance(value, dict):
        return {_make_text(key): _make_encodable(item, path) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_make_encodable(item, path) for item in value]
    return _make_text(value)


def _make_text(value: object) -> str:
    text: str = value if isinstance(value, str) else safe_repr(value)
    return text.encode(errors="backslashreplace").decode()


def _abbreviate_arguments(value: Any, key: str = "") -> Any:
    if key in {"args", "kwargs"}:
        is_long = len(msgspec.json.encode(value)) > ABBREVIATED_LENGTH
        return saferepr(value, maxlen=ABBREVIATED_LENGTH) if is_long else value
    if isinstance(value, dict):
        return {name: _abbreviate_arguments(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_abbreviate_arguments(item) for item in value]
    return value
