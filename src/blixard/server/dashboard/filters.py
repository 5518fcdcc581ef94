"""Jinja2 filters that format values for display."""

from __future__ import annotations

import datetime as dt
import functools
import hashlib
import re
import shlex
from collections.abc import Sequence
from urllib.parse import quote

import msgspec
from cronsim import CronSim, CronSimError
from markupsafe import Markup, escape

from blixard.domain.identifiers.short_ids import JOB_ID
from blixard.domain.job_io.log import strip_ansi
from blixard.domain.job_limits import LimitRule, parse_rate
from blixard.domain.rules.batch import is_batch_id
from blixard.domain.schedule import CRON_ALIASES, Timing
from blixard.domain.text.quantities import format_duration, format_size, plural
from blixard.domain.text.spec_text import is_named_by, truncate_json, unescape_json
from blixard.server.dashboard.forms.versions import get_version

MAX_DISPLAY_LENGTH = 20_000
"""Maximum number of characters displayed. Longer text is truncated with a note."""
SHORT_LENGTH = 300
MAX_PRETTY_BYTES = 64 * 1024
_CONTROL_PICTURES = {number: 0x2400 + number for number in range(32) if chr(number) not in "\t\n\r"} | {127: 0x2421}
# Bidirectional control characters could be used to disguise text.
_BIDI_CONTROLS = dict.fromkeys(
    [0x200E, 0x200F, 0x061C, *range(0x202A, 0x202F), *range(0x2066, 0x206A)], "\N{REPLACEMENT CHARACTER}"
)
_VISIBLE = _CONTROL_PICTURES | _BIDI_CONTROLS
_WORD = re.compile(r"[a-z]+[ ,]")
_CODE = re.compile(r"`([^`]+)`")


def make_visible(value: object) -> object:
    """Replace invisible characters with visible symbols. Applied to every template expression."""
    if isinstance(value, Markup) or not isinstance(value, str) or (value.isprintable() and value.isascii()):
        return value
    return value.translate(_VISIBLE)


def seconds(value: float | None) -> str:
    """Format a duration using at most two units. None gives an empty string."""
    return "" if value is None else format_duration(value)


def count(value: float) -> str:
    """Format a number with thousands separators."""
    return f"{value:,}"


def clock(value: dt.datetime) -> Markup:
    """Render an absolute time, which the browser displays in its own time zone."""
    return _time(value, "clock")


def ago(value: dt.datetime | None) -> Markup:
    """Render a time that the browser displays as ``3 min ago``. The HTML is constant, so it causes no live updates."""
    return _time(value, "ago")


def since(value: dt.datetime | None) -> Markup:
    """Render the time elapsed since a moment, which the browser keeps updating."""
    return _time(value, "since")


def due(value: dt.datetime | None) -> Markup:
    """Render a future time, which the browser displays as ``in 3 min``, and as ``now`` once it has passed."""
    return _time(value, "due")


def _time(value: dt.datetime | None, kind: str) -> Markup:
    if value is None:
        return Markup("")
    text = f"{value:%Y-%m-%d %H:%M:%S} UTC"
    html = f'<time datetime="{value.isoformat()}" title="{text}" data-{kind}>{text}</time>'
    return Markup(html)  # noqa: S704 -- only timestamps; escaping them would dominate table rendering


def first_line(text: str | None) -> str:
    return (text or "").strip().partition("\n")[0][:300]


def cut(text: str) -> str:
    """Truncate a text to ``MAX_DISPLAY_LENGTH`` characters."""
    return (
        text
        if len(text) <= MAX_DISPLAY_LENGTH
        else text[:MAX_DISPLAY_LENGTH] + f"\n… {len(text) - MAX_DISPLAY_LENGTH:,} more characters"
    )


def pretty(value: msgspec.Raw | bytes | str | None) -> str:
    """Pretty-print JSON, preserving the notation of numbers."""
    raw = value.encode() if isinstance(value, str) else bytes(value or b"null")
    if len(raw) <= MAX_PRETTY_BYTES:
        raw = unescape_json(msgspec.json.format(raw, indent=2))
    return cut(raw.decode(errors="replace"))


def compact(value: msgspec.Raw) -> str:
    """Return the start of a JSON value on one line."""
    return truncate_json(bytes(value), SHORT_LENGTH)


def timing(value: Timing) -> str:
    """Describe a schedule's timing, as in ``At 03:00 every day (Europe/Berlin)``."""
    if value.cron is None:
        return f"Every {seconds(value.every)}".replace(".0 ", " ")
    return f"{_explain_cron(value.cron)} ({value.timezone})"


@functools.lru_cache(maxsize=1_000)
def _explain_cron(expression: str) -> str:
    try:
        return CronSim(CRON_ALIASES.get(expression.lower(), expression), dt.datetime.now(dt.UTC)).explain()
    except CronSimError:
        return expression


def editable(value: msgspec.Raw) -> Markup:
    """Format JSON for a form field, without truncating it or replacing any characters."""
    return escape(unescape_json(msgspec.json.format(bytes(value), indent=2)).decode())


def command(argv: Sequence[str]) -> str:
    """Return a command quoted for a shell."""
    return shlex.join(argv)


def editable_command(argv: Sequence[str]) -> Markup:
    """Quote a command for a text area, without replacing any characters."""
    return escape(shlex.join(argv))


def own_burst(rule: LimitRule) -> int | None:
    """Return a limit's burst, unless it is the default of its rate. A stored limit always has one."""
    return rule.burst if rule.rate and rule.burst != parse_rate(rule.rate)[0] else None


def word(text: str) -> str:
    """Quote a text as a single term for the filter box."""
    return msgspec.json.encode(text).decode()


def sentence(text: str, up: str = "") -> Markup:
    """Render a Blixard message as HTML, with backticked commands as code and job and batch ids as links."""
    parts = _CODE.split(str(make_visible(text)))
    html = [
        Markup("<code>{}</code>").format(part) if index % 2 else _linkify(part, up) for index, part in enumerate(parts)
    ]
    return Markup("").join(html)


def _linkify(text: str, up: str) -> Markup:
    parts = JOB_ID.split(text)
    return Markup("").join(
        Markup('<a href="{}{}/{}">{}</a>').format(up, "batches" if is_batch_id(part) else "jobs", part, part)
        if index % 2
        else escape(part)
        for index, part in enumerate(parts)
    )


def capital(text: str) -> str:
    """Capitalize a message, unless it starts with an identifier."""
    return text[:1].upper() + text[1:] if _WORD.match(text) else text


def element_id(parts: object) -> str:
    """Return an HTML id that depends only on ``parts``, whatever characters they contain."""
    return f"id-{hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]}"


FILTERS = {
    "element_id": element_id,
    "urlencode": functools.partial(quote, safe=""),  # Jinja's version does not escape slashes
    "command": command,
    "seconds": seconds,
    "size": format_size,
    "count": count,
    "many": plural,
    "number": "{:.10g}".format,
    "clock": clock,
    "ago": ago,
    "due": due,
    "since": since,
    "first_line": first_line,
    "cut": cut,
    "plain": strip_ansi,
    "pretty": pretty,
    "compact": compact,
    "timing": timing,
    "editable": editable,
    "editable_command": editable_command,
    "version": get_version,
    "own_burst": own_burst,
    "word": word,
    "sentence": sentence,
    "capital": capital,
    "is_named_by": is_named_by,
}
