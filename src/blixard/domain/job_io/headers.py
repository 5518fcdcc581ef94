"""Job headers: strings that carry context, such as a request id, from the submitter to the job."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from blixard.domain.rules.limits import MAX_JOB_HEADERS_BYTES
from blixard.errors import InvalidRequest, LimitExceeded


def measure_headers(headers: Mapping[str, object] | None) -> int:
    """Return the size of the headers as JSON, or 0 if there are none."""
    return len(msgspec.json.encode(headers)) if headers else 0


def check_headers(headers: Mapping[str, object], field: str = "headers") -> None:
    """Raise ``InvalidRequest`` unless names and values are printable strings, or ``LimitExceeded``."""
    for name, value in headers.items():
        if not name or not all(isinstance(text, str) and text.isprintable() for text in (name, value)):
            raise InvalidRequest(
                f"header {name!r:.100}: the name and value must be strings of printable characters",
                field=field,
                hint="convert other values with str() or json.dumps()",
            )
    if (size := measure_headers(headers)) > MAX_JOB_HEADERS_BYTES:
        raise LimitExceeded(
            f"the headers are {size} bytes; the limit is {MAX_JOB_HEADERS_BYTES} (MAX_JOB_HEADERS_BYTES)",
            field=field,
            hint="pass large values as arguments",
        )
