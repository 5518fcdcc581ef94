"""A clock that notices steps of the system's time, and can keep the previous time until a step is accepted."""

from __future__ import annotations

import msgspec

from blixard.domain.clock import Clock

SECOND = 1_000_000
MIN_STEP = 60 * SECOND
"""Smaller changes are ordinary corrections."""
LARGE_STEP = 86_400 * SECOND
DOUBT_SECONDS = 900.0
"""How long a large step must last before it is accepted."""


class ClockStep(msgspec.Struct, frozen=True):
    """The system's time moved by ``size`` when the previous time was ``at``, both in microseconds. Stored as a fact."""

    at: int
    size: int

    @property
    def is_large(self) -> bool:
        return abs(self.size) > LARGE_STEP


class GuardedClock:
    """Measures the system's time against its boot time, which cannot be set and includes a suspend."""

    def __init__(self, system: Clock) -> None:
        self.system = system
        self.holds_steps = False
        """Whether a step waits for ``accept``. Set by the process that runs maintenance, since no other calls it."""
        self.may_be_ahead = False
        """Whether the time has leapt ahead before, so that a step back is probably its correction."""
        self._offset = system.now() - self._read_uptime()
        self._step: ClockStep | None = None
        self._stepped_at = 0.0
        self._accepted_size = 0

    def now(self) -> int:
        """Return the system's time, or the continuation of the previous time while a step is in doubt."""
        actual = self.system.now()
        expected = self._offset + self._read_uptime()
        size = actual - expected
        if abs(size) > MIN_STEP and self._doubts(size):
            if self._step is None or abs(size - self._step.size) > MIN_STEP:
                self._step = ClockStep(self._step.at if self._step else expected, size)
                self._stepped_at = self.boottime()
            if self.holds_steps:
                return expected
            self._accepted_size = size
        self._step = None
        self._offset += size
        return actual

    def _doubts(self, size: int) -> bool:
        return size > 0 or self._step is not None or (size < -LARGE_STEP and not self.may_be_ahead)

    def find_step(self) -> ClockStep | None:
        """Return the step that is in doubt, if any."""
        self.now()
        return self._step

    def get_step_age(self) -> float:
        """Return the seconds since the last step."""
        return self.boottime() - self._stepped_at

    def get_recent_advance(self) -> int:
        """Return the size of a forward step that is no longer held but may still be reverted, or 0."""
        return max(0, self._accepted_size) if self.get_step_age() < DOUBT_SECONDS else 0

    def accept(self, step: ClockStep) -> None:
        """Follow a step. If the system's time has changed again since, that is a new step."""
        self._offset += step.size
        self._accepted_size = step.size
        self._step = None
        self.may_be_ahead |= step.size > LARGE_STEP

    def correct(self, error: int) -> None:
        """Treat the system's time as being ``error`` microseconds ahead, as if it had stepped by that much."""
        corrected = self.system.now() - error
        if abs(corrected - self.now()) > MIN_STEP:
            self._offset = corrected - self._read_uptime()
            self._step = ClockStep(corrected, error)
            self._stepped_at = self.boottime()

    def _read_uptime(self) -> int:
        return int(self.system.boottime() * SECOND)

    def monotonic(self) -> float:
        return self.system.monotonic()

    def boottime(self) -> float:
        return self.system.boottime()

    def random(self) -> float:
        return self.system.random()


def get_system_clock(clock: Clock) -> Clock:
    """Return the clock for credentials and signatures, which must not outlive their expiry because of a doubt."""
    return clock.system if isinstance(clock, GuardedClock) else clock


def get_earliest_time(clock: Clock) -> int:
    """Return what the time is if the system's clock has just stepped ahead by mistake."""
    now = clock.now()
    return now - clock.get_recent_advance() if isinstance(clock, GuardedClock) else now


def is_in_doubt(clock: Clock) -> bool:
    return isinstance(clock, GuardedClock) and clock.find_step() is not None
