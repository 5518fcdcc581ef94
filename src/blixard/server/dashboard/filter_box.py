"""Parse job list filters such as ``state:failed name:resize since:2h``. The filter is part of the page's URL."""

from __future__ import annotations

import datetime as dt
import re
import shlex

import msgspec

from blixard.domain.state_machine import STAGES, WAITING, JobState, expand_states
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import JobFilter

MAX_LENGTH = 2_000
_TEXTS = ("name", "error", "schedule", "tag", "queue", "batch", "parent", "contains", "key", "sequence", "actor")
_TIMES = {"since": "since", "until": "until", "ended": "ended_since", "ended-until": "ended_until"}
"""Maps the time keys to ``JobFilter`` fields."""
SUGGESTED = {"name": "names", "error": "errors", "schedule": "schedules", "tag": "tags", "queue": "queues"}
"""Maps the keys that have autocompletion to the kind of value to suggest."""
AGES = ("1h", "24h", "7d")
_AGE = re.compile(r"(\d{1,6})(min|[smhdw])")
_UNITS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}
_NEXT_TERM = rf"\s+(?:{'|'.join(('state', 'problem', *_TEXTS, *_TIMES))}):|\s*$"
_LITERAL = re.compile(
    rf"""(?sx)
    (?<!\S)contains:(?P<literal>
        [\[{{]*(?:"[^"]*"|'[^']*'):(?:"[^"]*"|.)*?(?={_NEXT_TERM})  # "order": 4711
        | [^\s"'\\]+'[^\s"']*(?={_NEXT_TERM})  # l'atelier
    )
    | "(?:\\.|[^"\\])*" | '[^']*'
    """
)
"""Matches a search whose quotes belong to its text. It also matches quoted values, in order to skip them."""
_HINT = f"use {', '.join(f'{name}:' for name in ('state', *_TEXTS, *_TIMES))}; for example, `state:failed since:2h`"


def parse_filter(text: str, now: dt.datetime) -> JobFilter:
    """Parse a filter. A term without a colon is a job name. Raises ``InvalidRequest``."""
    if len(text) > MAX_LENGTH:
        raise InvalidRequest(f"the filter has more than {MAX_LENGTH} characters")
    try:
        terms = _split_terms(text)
    except ValueError:
        raise InvalidRequest(
            "the filter has an unclosed quote", hint='quote names that contain spaces: name:"my job"'
        ) from None
    states: tuple[JobState, ...] = ()
    fields: dict[str, object] = {}
    for term in terms:
        key, colon, value = term.partition(":")
        if not colon:
            key, value = "name", term
        if key == "state":
            states += _parse_states(value)
        elif key in _TIMES:
            fields[_TIMES[key]] = _parse_time(value, now)
        elif key in _TEXTS and key not in fields:
            fields[key] = value
        elif key == "problem" and key not in fields:
            fields[key] = _parse_number(value)
        else:
            raise InvalidRequest(f"duplicate filter {key}:" if key in fields else f"unknown filter {key}:", hint=_HINT)
    return msgspec.convert({"states": states, **fields}, JobFilter)


def check_unique_times(text: str) -> None:
    """Raise ``InvalidRequest`` if a valid filter has different values for one time. ``parse_filter`` keeps the last."""
    terms = set(_split_terms(text))
    for key in _TIMES:
        if sum(term.startswith(f"{key}:") for term in terms) > 1:
            raise InvalidRequest(
                f"duplicate filter {key}:", hint="the list applies only the last one; remove the others to change jobs"
            )


def replace_term(text: str, name: str, wanted: str) -> str:
    """Return a valid filter with another value for the term ``name``, or without it if ``wanted`` is empty."""
    terms = [f"{name}:{shlex.quote(wanted)}"] if wanted else []
    for term in _split_terms(text):
        key, colon, value = term.partition(":")
        if not colon:
            terms.append(shlex.quote(term))
        elif key != name:
            terms.append(f"{key}:{shlex.quote(value)}")
    return " ".join(terms)


def replace_name(text: str, name: str) -> str:
    """Return a valid filter with another job name, whether or not its own has the key ``name:``."""
    return replace_term(" ".join(shlex.quote(term) for term in _split_terms(text) if ":" in term), "name", name)


def join_words(text: str) -> str | None:
    """Return the filter with each loose word added to the text before it, or None if no word follows one."""
    terms: list[list[str]] = []
    words = _split_terms(text)
    for word in words:
        if ":" not in word and terms and terms[-1][0] in _TEXTS:
            terms[-1][1] += f" {word}"
        else:
            terms.append(word.split(":", 1) if ":" in word else ["name", word])
    return " ".join(f"{key}:{shlex.quote(value)}" for key, value in terms) if len(terms) < len(words) else None


def _split_terms(text: str) -> list[str]:
    def quote(match: re.Match[str]) -> str:
        return f"contains:{shlex.quote(match['literal'])}" if match["literal"] else match[0]

    return shlex.split(_LITERAL.sub(quote, text))


def suggest_terms(term: str) -> list[str]:
    """Return the filter keys and ``state:`` terms that start with ``term``."""
    states = [f"state:{term}" for term in STAGES]
    return [each for each in (*(f"{key}:" for key in (*_TEXTS, *_TIMES)), *states) if each.startswith(term.lower())]


def _parse_states(value: str) -> tuple[JobState, ...]:
    try:
        return expand_states(value.lower().split(","))
    except ValueError:
        raise InvalidRequest(f"unknown state {value!r}", hint=f"choose from {', '.join((*STAGES, *WAITING))}") from None


def _parse_number(value: str) -> int:
    if not (value.isascii() and value.isdecimal() and len(value) <= 15):
        raise InvalidRequest(f"invalid problem id {value[:40]!r}")
    return int(value)


def _parse_time(value: str, now: dt.datetime) -> dt.datetime:
    try:
        if match := _AGE.fullmatch(value):
            return now - dt.timedelta(seconds=int(match[1]) * _UNITS[match[2]])
        moment = dt.datetime.fromisoformat(value)
    except ValueError, OverflowError:
        raise InvalidRequest(
            f"invalid time {value!r}", hint="use 30min, 2h, 7d or a date such as 2026-01-31T12:00Z"
        ) from None
    return moment if moment.tzinfo else moment.replace(tzinfo=dt.UTC)
