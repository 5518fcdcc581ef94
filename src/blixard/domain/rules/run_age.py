"""Which rules a run follows. A replay must repeat its earlier attempts, so a run keeps the rules that it began with."""

from __future__ import annotations

import enum


class RunAge(enum.IntEnum):
    """How a job relates to release 0.10. The view ``run_ages`` computes it, and each claim carries it."""

    STORED_EARLIER = 0
    """An earlier release stored the job or its parent. Its values are converted as with ``encoding="json"``."""
    BEGUN_EARLIER = 1
    """A worker of an earlier release has run one of its attempts."""
    CURRENT = 2

    @property
    def is_old(self) -> bool:
        """Whether the run began before 0.10. It then fails only if it would otherwise get a wrong result."""
        return self is not RunAge.CURRENT
