"""Maintenance settings, kept separate because most clients never import the passes."""

from __future__ import annotations

import msgspec

DAY = 86400.0
REST_FACTOR = 100
"""A scan whose cost grows with the store rests this many times as long as it worked."""


class MaintenanceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Intervals between passes, in seconds.

    ``interval`` applies to the rescuer and adopter, and ``prune_interval`` to the limiter and pruner. The promoter and
    scheduler run whenever a job or tick is due.
    """

    interval: float = 1.0
    prune_interval: float = 60.0


class PromoterConfig(msgspec.Struct, frozen=True, kw_only=True):
    step: int = 1_000
    max_steps: int = 20
    """Maximum steps per pass, so that other passes are not starved. The next pass continues the work."""


class PrunerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Retention periods in seconds. ``step`` is the number of rows per write."""

    completed_retention: float = 7 * DAY
    failed_retention: float = 30 * DAY
    events_retention: float = 90 * DAY
    step: int = 1_000


class SchedulerConfig(msgspec.Struct, frozen=True, kw_only=True):
    step: int = 100
    max_steps: int = 20
    """Maximum steps per pass, so that other passes are not starved. The next pass continues the work."""
