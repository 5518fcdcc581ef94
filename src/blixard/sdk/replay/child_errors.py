"""Gives the errors that a workflow receives the classes of their first cause, so that ``except`` matches them."""

from __future__ import annotations

from blixard.protocol.jobs import JobResult
from blixard.sdk.error_classes import CLASSES, E, add_classes, list_classes, rebuild
from blixard.sdk.results import make_error

_rebuild = rebuild
"""Errors that release 0.6 has pickled refer to this name."""


def add_cause(error: E, cause: JobResult) -> E:
    """Return the error as an instance of the built-in and Blixard classes of the job ``cause``'s error as well."""
    recorded = cause.error.classes if cause.error else ()
    return add_classes(error, [*list_classes(type(make_error(cause))), *recorded])


def get_hint(cause: JobResult) -> str | None:
    """Return a failed child's own hint, or else explain why ``except`` did not match its class."""
    error = cause.error
    if error is None:
        return None
    if error.hint or not error.classes or error.classes[0] in CLASSES:
        return error.hint
    return _advise_error_type(error.type)


def _advise_error_type(error_type: str) -> str:
    return f"to handle this in the workflow, catch blixard.JobFailed and check that its error_type is {error_type!r}"
