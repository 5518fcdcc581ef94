"""Following output to its end, whoever is slow."""

from __future__ import annotations

import asyncio
import datetime as dt
import time

import pytest

from blixard.cli.run.follow import LogFollower
from blixard.protocol.jobs import LogEntry, LogPageView
from tests.unit.cli.fake_client import EPOCH, FakeClient, FakeStore

PAGES = 10


class Paged(FakeClient):
    """Has the output of an ended job in ten pages, a byte in each."""

    async def logs(self, job_id: str, *, attempt: int | None = None, offset: int = 0, wait: float = 0.0) -> LogPageView:
        await asyncio.sleep(0)  # sleep: as a network gives way to others
        entry = LogEntry(at=EPOCH, stream="stdout", data=b"x")
        return LogPageView(attempt=1, entries=[entry], offset=offset + 1, ended=offset + 1 == PAGES)


async def test_the_rest_of_the_output_comes_whole_to_a_reader_that_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.cli.run.follow.DRAIN_SECONDS", 0.1)
    shown: list[LogEntry] = []

    def show(entry: LogEntry) -> None:
        time.sleep(0.05)  # sleep: as a write to a full pipe takes its time
        shown.append(entry)

    await LogFollower(Paged(FakeStore()), "job", show).finish(1)
    assert len(shown) == PAGES


class Split(FakeClient):
    """Has three writes of a hundred records each."""

    WRITES = ((EPOCH, "stdout"), (EPOCH, "stderr"), (EPOCH + dt.timedelta(seconds=1), "stderr"))

    async def logs(self, job_id: str, *, attempt: int | None = None, offset: int = 0, wait: float = 0.0) -> LogPageView:
        entries = [LogEntry(at=at, stream=stream, data=bytes([n])) for at, stream in self.WRITES for n in range(100)]
        return LogPageView(attempt=1, entries=entries, offset=1, ended=True)


async def test_the_records_of_one_write_are_shown_together() -> None:
    shown: list[LogEntry] = []
    await LogFollower(Split(FakeStore()), "job", shown.append).finish(1)
    assert shown == [LogEntry(at=at, stream=stream, data=bytes(range(100))) for at, stream in Split.WRITES]
