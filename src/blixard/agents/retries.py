"""Decides which failed model calls are repeated, and when."""

from __future__ import annotations

import contextlib
import email.utils
import itertools
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple  # Step results are arbitrary JSON.

from blixard.agents.attempt import Body, get_attempt
from blixard.domain.rules.limits import MAX_ATTEMPTS
from blixard.errors import InvalidRequest
from blixard.job.advice import NonRetryable, add_hint, mark_permanent
from blixard.job.current import current_job
from blixard.job.step_options import compute_backoff

__all__ = [
    "EmptyResponse",
    "Fault",
    "PermanentError",
    "call_model",
    "call_step",
    "check_retries",
    "classify",
    "classify_status",
    "judge",
    "mark_permanent",
    "plan_retry",
]

MAX_DELAY_SECONDS = 300.0
"""A job keeps its slot while a step waits, so a longer delay is left to the job's own retries."""
_PERMANENT_HINT = "the provider would refuse this request again, so it is not retried; fix the cause and retry the job"
_PROVIDERS = frozenset(("anthropic", "cerebras", "cohere", "groq", "litellm", "mistralai", "ollama", "openai"))
_TEMPORARY_STATUSES = frozenset((408, 409, 425, 429))
_OUT_OF_CREDIT = frozenset(("insufficient_quota", "billing_hard_limit_reached", "billing_not_active"))
_REFUSALS = _OUT_OF_CREDIT | {
    *("invalid_request_error", "authentication_error", "permission_error", "not_found_error", "billing_error"),
    *("context_length_exceeded", "invalid_prompt", "request_too_large"),
}
"""The codes and types of permanent errors within a stream, whose status is 200."""


class Fault(NamedTuple):
    """An error of a model's provider. ``delay`` is the wait that it has requested, in seconds."""

    is_temporary: bool
    delay: float | None = None


Classifier = Callable[[Exception], Fault | None]


class EmptyResponse(Exception):
    """The provider has reported success, but has sent no response."""


class PermanentError(NonRetryable):
    """Carries its cause past a step's retries. Stored errors refer to this class, so it must not move."""


def check_retries(**options: int) -> None:
    for field, retries in options.items():
        if type(retries) is not int or not 0 <= retries < MAX_ATTEMPTS:
            message = f"{field} must be an integer from 0 to {MAX_ATTEMPTS - 1}, got {retries!r}"
            raise InvalidRequest(message, field=field)


def classify(error: Exception) -> Fault | None:
    """Describe an error that a provider's client has raised or caused, or return None for any other error."""
    for each in _list_causes(error):
        if isinstance(each, EmptyResponse):
            return Fault(is_temporary=True)
        if _is_of_provider(each):
            return _classify_response(each)
    return None


def _list_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def _is_of_provider(error: BaseException) -> bool:
    """An error of an HTTP library does not count, since it may be a tool's."""
    modules = [cls.__module__ for cls in type(error).__mro__]
    return any(module.partition(".")[0] in _PROVIDERS or module.startswith("google.genai") for module in modules)


def _classify_response(error: Any) -> Fault | None:
    status = next((each for name in ("status_code", "code") if type(each := getattr(error, name, None)) is int), None)
    codes = _list_codes(getattr(error, "body", None))
    if status is not None and status >= 400:
        headers = getattr(getattr(error, "response", None), "headers", None)
        is_temporary = classify_status(status) and not codes & _OUT_OF_CREDIT
        return Fault(is_temporary, _read_delay(headers) if isinstance(headers, Mapping) else None)
    names = {cls.__name__ for cls in type(error).__mro__}
    if "APIError" in names:  # A connection or stream has failed.
        return Fault(is_temporary=not codes & _REFUSALS)
    return None


def classify_status(status: int) -> bool:
    """Return whether a request that has failed with this HTTP status may succeed later."""
    return status in _TEMPORARY_STATUSES or status >= 500


def _list_codes(body: object) -> set[str]:
    if not isinstance(body, dict):
        return set()
    return {str(body.get("code")), str(body.get("type"))} | _list_codes(body.get("error"))


def _read_delay(headers: Mapping[str, str]) -> float | None:
    readers: list[tuple[str, Callable[[str], float]]] = [
        ("retry-after-ms", lambda text: float(text) / 1000),
        ("retry-after", float),
        ("retry-after", lambda text: email.utils.parsedate_to_datetime(text).timestamp() - time.time()),
    ]
    for name, read in readers:
        with contextlib.suppress(KeyError, ValueError):
            if math.isfinite(seconds := read(headers[name])):
                return max(seconds, 0)
    return None


def judge(error: Exception, classify: Classifier = classify) -> Fault | None:
    """Classify an error, and keep the job from being retried if it is permanent."""
    fault = classify(error)
    if fault is not None and not fault.is_temporary and mark_permanent(error):
        add_hint(error, _PERMANENT_HINT)
    return fault


def _prepare_retry(error: Exception, failures: int, classify: Classifier) -> bool:
    """Return whether a step may repeat a failed call. A requested delay also applies to a retry of the job."""
    fault = judge(error, classify)
    if fault is None or not fault.is_temporary:
        return False
    if fault.delay is not None:  # RetryAfter would hide the error's type from the agent.
        vars(error)["__blixard_retry_after__"] = compute_backoff(failures, fault.delay)
    return (fault.delay or 0) <= MAX_DELAY_SECONDS


def plan_retry(label: str, error: Exception, failures: int, retries: int, classify: Classifier = classify) -> float:
    """Return the seconds until the next try of a model call that is not a step, or raise its error if there is none."""
    if not _prepare_retry(error, failures, classify):
        raise error
    return current_job().step_options(retries=retries).plan_retry(label, error, failures)


async def call_model(label: str, key: object, body: Body, *, retries: int, classify: Classifier = classify) -> Any:
    """Run a model call as a step that retries temporary errors, and return its JSON."""
    failures = itertools.count(1)
    return await call_step(
        label, key, body, retries=retries, accepts=lambda error: _prepare_retry(error, next(failures), classify)
    )


async def call_step(label: str, key: object, body: Body, *, retries: int, accepts: Callable[[Exception], bool]) -> Any:
    """Run a step that retries only some errors. The agent sees each error's own type."""

    async def run() -> object:
        try:
            return await body()
        except Exception as error:
            if not accepts(error) and retries:
                raise PermanentError(str(error)) from error
            raise

    try:
        return await get_attempt().step(label, key, run, retries)
    except PermanentError as error:
        failure = error.__cause__ or error
    raise failure  # Outside the handler, so that its context stays as it was.
