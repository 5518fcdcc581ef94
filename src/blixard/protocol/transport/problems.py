"""Table-driven conversion between exceptions and HTTP problem details.

The client raises an error with the same class, message, hint and fields as the server. An unknown error code maps to
the closest class for its status.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import cast

import msgspec

from blixard import errors
from blixard.errors import BlixardError

TYPE_PREFIX = "/api/v1/docs#problem-"
"""A URI relative to the server (RFC 9457, section 3.1.1), whose documentation page lists every problem type."""
INTERNAL_MESSAGE = "internal server error; search the server log for the request id"
RETRY_AFTER_SECONDS = 1
MAX_SECONDS_DIGITS = 9
"""Maximum number of digits to parse from a ``Retry-After`` header."""


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An HTTP error response (RFC 9457, ``application/problem+json``). ``code`` is the error class's stable code."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    hint: str | None = None
    field: str | None = None
    request_id: str | None = None
    extra: dict[str, str] = {}


class ErrorMapping(msgspec.Struct, frozen=True):
    """An error class's HTTP status, and its extra string (``fields``) and integer (``numbers``) attributes."""

    error: type[BlixardError]
    status: int
    fields: tuple[str, ...] = ()
    numbers: tuple[str, ...] = ()


_JOB_ERROR = {"fields": ("job_id", "traceback", "error_type"), "numbers": ("exit_code",)}

TABLE: tuple[ErrorMapping, ...] = (
    ErrorMapping(errors.BlixardError, 500),
    ErrorMapping(errors.CallerError, 400),
    ErrorMapping(errors.InvalidRequest, 400),
    ErrorMapping(errors.LimitExceeded, 413),
    ErrorMapping(errors.ValueRefused, 400),
    ErrorMapping(errors.UnsafeRun, 400),
    ErrorMapping(errors.ConfigError, 400),
    ErrorMapping(errors.ImageBuildFailed, 400),
    ErrorMapping(errors.NotFound, 404),
    ErrorMapping(errors.JobNotFound, 404, ("job_id",)),
    ErrorMapping(errors.WorkerNotFound, 404, ("worker",)),
    ErrorMapping(errors.BatchNotFound, 404, ("batch_id",)),
    ErrorMapping(errors.BlobNotFound, 404, ("digest",)),
    ErrorMapping(errors.TokenNotFound, 404, ("token_id",)),
    ErrorMapping(errors.NamespaceNotFound, 404, ("namespace",)),
    ErrorMapping(errors.ImageNotFound, 404, ("image",)),
    ErrorMapping(errors.VmNotFound, 404, ("vm",)),
    ErrorMapping(errors.ScheduleNotFound, 404, ("schedule",)),
    ErrorMapping(errors.SecretNotFound, 404, ("secret",)),
    ErrorMapping(errors.SandboxNotFound, 404, ("sandbox",)),
    ErrorMapping(errors.WebhookNotFound, 404, ("webhook",)),
    ErrorMapping(errors.TriggerNotFound, 404, ("trigger",)),
    ErrorMapping(errors.LimitNotFound, 404, ("limit",)),
    ErrorMapping(errors.QueueNotFound, 404, ("queue",)),
    ErrorMapping(errors.EventsGone, 410, numbers=("after", "oldest")),
    ErrorMapping(errors.Conflict, 409),
    ErrorMapping(errors.SandboxEnded, 409),
    ErrorMapping(errors.InvalidTransition, 409, ("job_id", "state", "wanted")),
    ErrorMapping(errors.StepChanged, 409),
    ErrorMapping(errors.StreamRestarted, 409),
    ErrorMapping(errors.IdTaken, 409, ("job_id",)),
    ErrorMapping(errors.QuotaExceeded, 429, ("quota",), ("used", "allowed", "retry_after")),
    ErrorMapping(errors.Unauthenticated, 401),
    ErrorMapping(errors.LoginFailed, 401),
    ErrorMapping(errors.Forbidden, 403),
    ErrorMapping(errors.NotAMember, 403),
    ErrorMapping(errors.StorePaused, 403),
    ErrorMapping(errors.NotSupportedHere, 422),
    ErrorMapping(errors.JobError, 422, **_JOB_ERROR),
    ErrorMapping(errors.JobFailed, 422, **_JOB_ERROR),
    ErrorMapping(errors.ChildFailed, 422, **_JOB_ERROR),
    ErrorMapping(errors.JobTimedOut, 422, **_JOB_ERROR),
    ErrorMapping(errors.JobExpired, 422, **_JOB_ERROR),
    ErrorMapping(errors.JobCancelled, 422, **_JOB_ERROR),
    ErrorMapping(errors.CommandFailed, 422, numbers=("exit_code",)),
    ErrorMapping(errors.WorkerError, 409),
    ErrorMapping(errors.WorkerLost, 409),
    ErrorMapping(errors.SessionExpired, 410),
    ErrorMapping(errors.LeaseLost, 409),
    ErrorMapping(errors.MachineLost, 409),
    ErrorMapping(errors.Unavailable, 503),
    ErrorMapping(errors.StoreUnavailable, 503, ("leases",)),
    ErrorMapping(errors.StoreFull, 507, ("leases",)),
    ErrorMapping(errors.StoreDamaged, 503, ("leases",)),
    ErrorMapping(errors.StoreDiverged, 503, ("leases",)),
    ErrorMapping(errors.StoreGone, 503, ("leases",)),
    ErrorMapping(errors.ServerFull, 503),
    ErrorMapping(errors.VmUnavailable, 503),
    ErrorMapping(errors.ImageUnavailable, 503),
    ErrorMapping(errors.NotEnoughMemory, 503),
    ErrorMapping(errors.ServerUnreachable, 502),
    ErrorMapping(errors.OutcomeUnknown, 504),
    ErrorMapping(errors.WaitTimedOut, 504),
    ErrorMapping(errors.InternalError, 500),
    ErrorMapping(errors.ConstraintFailed, 500),
    ErrorMapping(errors.WrongPhase, 500),
)
_BY_ERROR: Mapping[type[BlixardError], ErrorMapping] = {row.error: row for row in TABLE}
_BY_CODE: Mapping[str, ErrorMapping] = {row.error.code: row for row in TABLE}
_BY_STATUS: Mapping[int, type[BlixardError]] = {
    401: errors.Unauthenticated,
    403: errors.Forbidden,
    404: errors.NotFound,
    409: errors.Conflict,
    413: errors.LimitExceeded,
    502: errors.ServerUnreachable,
    503: errors.Unavailable,
    504: errors.OutcomeUnknown,
}


def problem_from_error(error: BaseException, *, request_id: str | None = None, status: int | None = None) -> Problem:
    """Convert an exception to problem details. The details of internal errors are withheld.

    ``status`` overrides the table where HTTP has a more specific status for the same class, such as 405 or 415.
    """
    row = _find_mapping(error)
    if row is None or issubclass(row.error, errors.InternalError):
        return _internal_problem(row.error if row else errors.InternalError, request_id)
    blixard_error = cast("BlixardError", error)
    return Problem(
        type=TYPE_PREFIX + row.error.code,
        title=HTTPStatus(status or row.status).phrase,
        status=status or row.status,
        detail=blixard_error.message,
        code=row.error.code,
        hint=blixard_error.hint,
        field=getattr(blixard_error, "field", None),
        request_id=request_id,
        extra=_extra_fields(blixard_error, row),
    )


def error_from_problem(problem: Problem) -> BlixardError:
    """Reconstruct the exception from problem details, with the same class, message, hint and fields."""
    row = _BY_CODE.get(problem.code)
    kind = row.error if row else _get_error_class(problem.status)
    error = kind.__new__(kind)
    # Bypass the subclass's __init__, which would build a different message from the fields.
    BlixardError.__init__(error, problem.detail, hint=_get_hint(problem, kind))
    if isinstance(error, errors.InvalidRequest):
        error.field = problem.field
        if "reason" in problem.extra:
            error.reason = problem.extra["reason"]
    for name in row.fields if row else ():
        setattr(error, name, problem.extra.get(name))
    for name in row.numbers if row else ():
        setattr(error, name, int(problem.extra[name]) if name in problem.extra else None)
    return error


def _find_mapping(error: BaseException) -> ErrorMapping | None:
    """Return the row for the error's class or its nearest base class."""
    return next((_BY_ERROR[kind] for kind in type(error).__mro__ if kind in _BY_ERROR), None)


def _extra_fields(error: BlixardError, row: ErrorMapping) -> dict[str, str]:
    common = ("reason",) if isinstance(error, errors.InvalidRequest) else ()
    values = ((name, getattr(error, name)) for name in (*common, *row.fields, *row.numbers))
    to_text = str if isinstance(error, errors.JobError) else errors.shorten  # A job's traceback stays whole.
    return {name: to_text(str(value)) for name, value in values if value is not None}


def _internal_problem(kind: type[BlixardError], request_id: str | None) -> Problem:
    return Problem(
        type=TYPE_PREFIX + kind.code,
        title=HTTPStatus.INTERNAL_SERVER_ERROR.phrase,
        status=500,
        detail=INTERNAL_MESSAGE,
        code=kind.code,
        request_id=request_id,
    )


def _get_hint(problem: Problem, kind: type[BlixardError]) -> str | None:
    if issubclass(kind, errors.InternalError) and problem.request_id:
        return f"please report it with the request id {problem.request_id}"
    return problem.hint


def _get_error_class(status: int) -> type[BlixardError]:
    if status in _BY_STATUS:
        return _BY_STATUS[status]
    return errors.CallerError if 400 <= status < 500 else errors.InternalError


def parse_retry_after(header: str | None, now: float) -> float:
    """Parse a ``Retry-After`` header in either form into seconds, or return 0. ``now`` is a Unix timestamp."""
    value = (header or "").strip()
    if value.isascii() and value.isdecimal():
        return float(value[:MAX_SECONDS_DIGITS])
    from email.utils import parsedate_to_datetime  # Imported lazily: imports ten modules, and dates are rare.

    try:
        return max(0.0, parsedate_to_datetime(value).timestamp() - now)
    except (ValueError, OverflowError):
        return 0.0
