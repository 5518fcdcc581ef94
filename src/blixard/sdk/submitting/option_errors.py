"""Translates request fields in error messages to the names of the SDK's options."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from blixard.errors import InvalidRequest

_JOB_FIELD = re.compile(r"(?:requests\[\d+\]\.)?jobs\[\d+\]\.(\w+).*")
"""Matches a job's field in a request. The caller never sees the request, only the option of the same name."""


@contextlib.contextmanager
def translate_error_fields() -> Iterator[None]:
    """Rewrite the field of errors raised in the block, for example from ``jobs[0].after[0].job`` to ``after``."""
    try:
        yield
    except InvalidRequest as error:
        if (error.field or "").endswith("spec.payload.encoding"):
            raise InvalidRequest(
                "the server runs an older release that does not support this encoding",
                field="encoding",
                hint="upgrade the server, or choose another encoding",
            ) from error
        if error.message.startswith("['input', "):  # Release 0.3 rejects this as the path of an argument.
            raise InvalidRequest(
                "the server runs an older release that cannot pass a job's artifacts as input",
                field="input",
                hint="upgrade the server, or download the artifacts and pass their paths",
            ) from error
        if error.field is not None:
            error.field = _JOB_FIELD.sub(r"\1", error.field)
        raise
