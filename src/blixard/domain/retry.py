"""Retry policies for failed attempts."""

from __future__ import annotations

import re

import msgspec

from blixard.domain.outcome import AttemptError
from blixard.domain.rules.limits import DEFAULT_MAX_LOST, MAX_NAME_LENGTH, MAX_RETRIES, MAX_RETRY_NAMES
from blixard.domain.values.json_view import JsonView
from blixard.errors import InvalidRequest, LimitExceeded

_NAME = re.compile(r"[^\W\d]\w*(\.([^\W\d]\w*|<locals>))*|ExitCode:\d{1,3}")
MAX_DELAY_SECONDS = 7 * 24 * 3600.0


class RetryPolicy(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """When and how often to retry a failed job.

    A job is retried up to ``retries`` times, with exponential backoff of ``delay * factor**n`` seconds, capped at
    ``max_delay``. ``jitter`` randomly varies each delay by up to that fraction in either direction. Attempts lost with
    their worker count toward ``max_lost`` instead.

    If ``retry_on`` is set, only matching failures are retried. Failures that match ``no_retry_on`` are never retried.
    An entry is the name of an exception class or base class (``ConnectionError``, ``shop.errors.Busy`` or just
    ``Busy``), a Blixard error type (``TimedOut``, ``MemoryLimit``, …) or an exit code (``ExitCode:75``).
    """

    retries: int = 0
    delay: float = 1.0
    factor: float = 2.0
    max_delay: float = 300.0
    jitter: float = 0.1
    max_lost: int = DEFAULT_MAX_LOST
    retry_on: tuple[str, ...] = ()
    no_retry_on: tuple[str, ...] = ()

    @property
    def picks(self) -> bool:
        """Whether retries depend on the type of failure."""
        return bool(self.retry_on or self.no_retry_on)

    def allows(self, error: AttemptError, exit_code: int | None) -> bool:
        """Return whether this failure is retryable under the policy, regardless of how many retries remain."""
        names = {error.type, *error.classes, f"ExitCode:{exit_code}"}
        names |= {name.rpartition(".")[2] for name in names}
        if not names.isdisjoint(self.no_retry_on):
            return False
        return not self.retry_on or not names.isdisjoint(self.retry_on)

    def delay_after(self, failures: int, chance: float) -> float:
        """Return the backoff in seconds after ``failures`` failures. ``chance`` is a random number in [0, 1)."""
        exponent = min(failures - 1, 64)
        base = min(self.delay * self.factor**exponent, self.max_delay)
        return max(0.0, base * (1 + self.jitter * (2 * chance - 1)))


def _check_error_filters(policy: RetryPolicy) -> None:
    for field, names in (("retry_on", policy.retry_on), ("no_retry_on", policy.no_retry_on)):
        _check_names(f"retry.{field}", names)
    if policy.picks and not policy.retries:
        raise InvalidRequest(
            "retry_on and no_retry_on have no effect because retries is 0",
            field="retry.retry_on" if policy.retry_on else "retry.no_retry_on",
            hint="also set retries",
        )
    if both := sorted({*policy.retry_on} & {*policy.no_retry_on}):
        raise InvalidRequest(f"{both[0]} is in both retry_on and no_retry_on", field="retry.no_retry_on")


def _check_names(field: str, names: tuple[str, ...]) -> None:
    if len(names) > MAX_RETRY_NAMES:
        raise LimitExceeded(
            f"{field} has {len(names)} entries; the limit is {MAX_RETRY_NAMES} (MAX_RETRY_NAMES)", field=field
        )
    for name in names:
        if len(name) > MAX_NAME_LENGTH or not _NAME.fullmatch(name):
            raise InvalidRequest(
                f"invalid exception class name {name!r}",
                field=field,
                hint="use a name such as ConnectionError, shop.errors.Busy, TimedOut or ExitCode:75",
            )


def check_retry_policy(policy: RetryPolicy) -> None:
    """Raise ``InvalidRequest`` naming the field that is out of range."""
    for field, value, low, high in (
        ("retries", policy.retries, 0, MAX_RETRIES),
        ("delay", policy.delay, 0, MAX_DELAY_SECONDS),
        ("factor", policy.factor, 1, 100),
        ("max_delay", policy.max_delay, 0, MAX_DELAY_SECONDS),
        ("jitter", policy.jitter, 0, 1),
        ("max_lost", policy.max_lost, 0, MAX_RETRIES),
    ):
        if not low <= value <= high:
            shown = f"{value:g}" if isinstance(value, float) else value  # An integer may be too large for a float.
            raise InvalidRequest(f"{field} must be between {low:g} and {high:g}, got {shown}", field=f"retry.{field}")
    _check_error_filters(policy)
    if policy.delay > policy.max_delay:
        raise InvalidRequest(
            f"delay ({policy.delay:g} s) is greater than max_delay ({policy.max_delay:g} s)",
            field="retry.delay",
            hint="increase max_delay as well",
        )
