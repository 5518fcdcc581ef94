"""Gives the errors that a workflow receives the classes of their first cause, so that ``except`` matches them."""

from __future__ import annotations

from blixard.protocol.jobs import JobResult
from blixard.sdk.error_classes import E, add_classes, list_classes, rebuild
from blixard.sdk.own_errors import add_own_classes
from blixard.sdk.results import make_error
from blixard.sdk.values import Function

_rebuild = rebuild
"""Errors that release 0.6 has pickled refer to this name."""


def add_cause(error: E, cause: JobResult, function: Function | None = None) -> E:
    """Return the error as an instance of the classes of the job ``cause``'s error as well."""
    recorded = cause.error.classes if cause.error else ()
    return add_own_classes(add_classes(error, [*list_classes(type(make_error(cause))), *recorded]), recorded, function)


def get_hint(cause: JobResult) -> str | None:
    return None if cause.error is None else cause.error.hint
