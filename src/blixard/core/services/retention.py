"""The retention periods that apply: those that the user has set, and otherwise those that the store has recorded."""

from __future__ import annotations

from pathlib import Path

import msgspec

from blixard.config.recorded import read_recorded
from blixard.config.settings import StorageSettings
from blixard.core.storage.repositories.maintenance.store_facts import StoreFactRepository

FACT = "pruning"
Periods = dict[str, float]
"""Retention periods in seconds, by the name of their setting."""


class Delay(msgspec.Struct, frozen=True):
    """Depending on the reason, ``periods`` are the shorter periods that apply afterwards, or ``downtime`` is set."""

    until: int
    reason: str
    periods: Periods = {}
    downtime: int = 0
    lacks_count: bool = False
    """Whether the number of jobs that the shorter periods delete has yet to be added to ``reason``."""


class PruningRecord(msgspec.Struct, frozen=True):
    """The stored fact. ``periods`` are those last applied."""

    periods: Periods
    written_at: int = 0
    for_time: Delay | None = None
    for_retention: Delay | None = None

    @property
    def longest_periods(self) -> Periods:
        """The applied periods, and those that were raised while another's reduction is delayed."""
        pending = self.for_retention.periods if self.for_retention else {}
        return {name: max(seconds, pending.get(name, 0)) for name, seconds in self.periods.items()}


def inherit_periods(minimums: Periods, record: PruningRecord | None, data_dir: Path | None) -> Periods:
    """Return what applies instead of the periods that are not set explicitly, which have these ``minimums``.

    If the database and the last server's file disagree, the longer period applies.
    """
    sources = (record.longest_periods if record else {}, read_recorded(data_dir).retentions if data_dir else {})
    recorded = {
        name: max((each[name] for each in sources if name in each), default=StorageSettings.fields[name].make())
        for name in minimums
    }
    return {name: max(seconds, minimums[name]) for name, seconds in recorded.items()}


class RetentionPeriods:
    """Reads the record for each use, because another node or process with its own settings may change it."""

    def __init__(self, facts: StoreFactRepository, configured: Periods, unset: Periods, data_dir: Path | None) -> None:
        self._facts = facts
        self._unset = unset
        self._data_dir = data_dir
        self.latest = configured
        """The periods as they were last loaded, for callers that delete nothing."""

    async def load(self, *, local: bool = False) -> Periods:
        """Return the periods. With ``local``, a cluster node reads its own replica. Raises ``Unavailable``."""
        return self.resolve(await self._facts.find(FACT, PruningRecord, local=local) if self._unset else None)

    def resolve(self, record: PruningRecord | None) -> Periods:
        """Return the periods for a record that the caller has read."""
        if self._unset:
            self.latest = self.latest | inherit_periods(self._unset, record, self._data_dir)
        return self.latest
