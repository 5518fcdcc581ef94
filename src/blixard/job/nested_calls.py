"""Keeps the steps, sleeps and waits inside a step from being matched with later calls.

A replay skips a stored step's function, and so would leave their records unused. Such a step therefore stores a
*summary* before its outcome: one more record, whose result lists their positions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from blixard.domain.step import SUMMARY_DIGEST, StepKind, StepRecord

if TYPE_CHECKING:
    from blixard.job.step_records import Ask, StepRecords


class NestedCalls:
    """The calls that the step at ``position`` makes directly."""

    def __init__(self, records: StepRecords, position: int) -> None:
        self._records = records
        self._name = f"calls in step {position + 1}"
        self._positions: set[int] = set()
        self._summary_position: int | None = None

    def prepare(self) -> None:
        """Place the summary before the first call, because a retry repeats a timed-out wait only if that is last."""
        if self._summary_position is None and not self._records.list_summaries(self._name):
            self._summary_position = self._records.allocate()

    def add(self, record: StepRecord) -> None:
        self._positions.add(record.position)

    async def skip_earlier(self, ask: Ask) -> None:
        """Mark the step's calls in earlier attempts as used, at any depth."""
        for summary in self._records.list_summaries(self._name):
            data = await self._records.load(summary, ask)
            positions = msgspec.json.decode(data, type=list[int]) if isinstance(data, bytes) else []
            self._records.mark_used([summary.position, *positions])
            self._positions.difference_update(positions)
            for position in positions:
                await NestedCalls(self._records, position).skip_earlier(ask)

    async def store(self, started_at: int, ask: Ask) -> None:
        """Store a summary of the calls that no earlier one lists."""
        await self.skip_earlier(ask)
        if self._positions:
            position = self._records.allocate() if self._summary_position is None else self._summary_position
            summary = StepRecord(position, StepKind.STEP, self._name, SUMMARY_DIGEST)
            await self._records.store_result(summary, started_at, msgspec.json.encode(sorted(self._positions)), ask)
