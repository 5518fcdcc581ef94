"""A limit on the nesting depth of a job's JSON, which must remain parsable inside the messages that embed it."""

from __future__ import annotations

import itertools
import re

import msgspec

from blixard.domain.rules.limits import MAX_JSON_DEPTH
from blixard.errors import LimitExceeded

_SHORTEST = 2 * MAX_JSON_DEPTH
_STRING = re.compile(rb'"[^"]*"')
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[]{}"'))
_STEPS = [(byte in b"[{") - (byte in b"]}") for byte in range(256)]


def is_too_deep(text: bytes | msgspec.Raw) -> bool:
    """Return whether valid JSON is nested more than ``MAX_JSON_DEPTH`` levels deep."""
    if len(text) <= _SHORTEST:
        return False
    text = bytes(text)
    if b"\\" in text:  # Escaped backslashes go first, because one may precede a closing quote.
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Few strings contain brackets. Dropping adjacent quotes removes all others without a match for each.
    structure = text.translate(None, _NOT_STRUCTURE).replace(b'""', b"")
    brackets = _STRING.sub(b"", structure)
    return max(itertools.accumulate(map(_STEPS.__getitem__, brackets)), default=0) > MAX_JSON_DEPTH


def check_depth(what: str, text: bytes | msgspec.Raw, field: str) -> None:
    """Raise ``LimitExceeded`` if the JSON of ``what`` is nested too deeply."""
    if is_too_deep(text):
        raise LimitExceeded(
            f"{what} cannot be nested more than {MAX_JSON_DEPTH} levels deep (MAX_JSON_DEPTH)",
            field=field,
            hint="pass the value as a string or a file",
        )
