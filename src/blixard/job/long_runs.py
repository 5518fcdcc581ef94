"""What a job tells the server about its history: warnings to keep, and which workers can replay it."""

from __future__ import annotations

import contextlib

from blixard.domain.job_io.job_warning import MAX_WARNING_LENGTH, WARN_CALL, JobWarning, WarningTopic
from blixard.domain.rules.limits import KIB
from blixard.domain.step import CONTINUE_HINT, LONG_RUN_CALL, NEAR_LIMIT, SKIPS_CALL
from blixard.errors import BlixardError, InvalidRequest
from blixard.job.calls import IfSupported, JobCallSender, warn

# What a worker of release 0.4 can replay.
OLD_MAX_STEPS = 1_000
OLD_MAX_STEP_BYTES = 192 * KIB
OLD_MAX_CALL_BYTES = 256 * KIB


class HistoryReporter:
    """Makes each report once per attempt."""

    def __init__(self, calls: JobCallSender) -> None:
        self._calls = calls
        self._warned: set[str] = set()
        self._has_excluded = False
        self._has_required_skips = False
        self._has_long_runs = False

    def warn(self, topic: WarningTopic, text: str, key: str = "") -> None:
        """Log a warning and store it with the job, once per ``key``, which defaults to the text."""
        if (key or text) not in self._warned:
            self._warned.add(key or text)
            warn(text)
            self.store_warning(topic, text)

    def store_warning(self, topic: WarningTopic, text: str) -> None:
        """Replace the job's stored warning on a topic. An empty text withdraws it."""
        # A warning must not fail its job, even if the server is older or full, or the text contains a secret.
        with contextlib.suppress(BlixardError, OSError, UnicodeError):
            self._calls.ask(WARN_CALL, JobWarning(topic, text[:MAX_WARNING_LENGTH]))

    def warn_near_limit(self, used: int, limit: int, unit: str) -> None:
        if used >= NEAR_LIMIT * limit:
            text = f"the job has used {NEAR_LIMIT:.0%} of its {limit:,} {unit}; {CONTINUE_HINT}"
            self.warn(WarningTopic.LIMIT, text)

    def exclude_old_workers(self) -> None:
        """Keep workers of release 0.4 from the job's later attempts, if the server can."""
        if not self._has_excluded:
            with IfSupported():
                self._calls.ask(LONG_RUN_CALL, None)
                self._has_long_runs = True
            self._has_excluded = True

    def require_skips(self) -> None:
        """Keep workers of release 0.6, which cannot skip records, from the job's later attempts, if the server can."""
        if not self._has_required_skips:
            with IfSupported():
                self._calls.ask(SKIPS_CALL, None)
            self._has_required_skips = True

    def require_upgrade(self, feature: str) -> None:
        """Like ``exclude_old_workers``, but raise ``InvalidRequest`` unless all servers support ``feature``."""
        self.exclude_old_workers()
        if not self._has_long_runs:
            raise InvalidRequest(
                f"{feature} needs Blixard 0.5 on every server", hint="finish the upgrade, then retry the job"
            )
