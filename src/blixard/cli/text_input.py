"""Reads a user's file or standard input as UTF-8 text."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterator
from typing import BinaryIO, TextIO

from blixard.errors import InvalidRequest


@contextlib.contextmanager
def decode_text(file: BinaryIO, name: str, *, field: str, newline: str | None = None) -> Iterator[TextIO]:
    """Yield the text of a file, which stays open. ``newline`` is as for ``open``. Raises ``InvalidRequest``."""
    text = io.TextIOWrapper(file, encoding="utf-8-sig", newline=newline)
    try:
        yield text
    except UnicodeDecodeError as error:
        raise not_utf8_error(name, field=field) from error
    finally:
        text.detach()


def not_utf8_error(name: str, *, field: str) -> InvalidRequest:
    return InvalidRequest(
        f"{name} is not UTF-8 text",
        field=field,
        hint="save it as plain text in UTF-8, or convert it with `iconv -f ENCODING -t UTF-8`; "
        "Windows programs write UTF-16 or WINDOWS-1252",
    )
