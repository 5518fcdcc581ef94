"""A map that goes on says which file its results are older than."""

from __future__ import annotations

import datetime as dt
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from blixard.client.maps.stale_results import find_modified_file
from blixard.domain.grants import Grants
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.protocol.jobs import BatchView

BEGAN = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


def spec(isolation: Isolation = Isolation.STANDARD, **grants: object) -> JobSpec:
    return JobSpec(
        name="x",
        payload=CommandPayload(argv=("true",)),
        requirements=JobRequirements(isolation=isolation),
        grants=Grants(**grants),
    )


async def find(job_spec: JobSpec, names: tuple[str, ...], *, completed: int = 1) -> str | None:
    batch = BatchView(
        id="map_1", name="x", identity="", generation=1, total=5, submitted=5, counts={JobState.COMPLETED: completed},
        created_at=BEGAN,
    )  # fmt: skip
    jobs = [Mock(batch_index=index, finished_at=BEGAN) for index in range(5)]
    client = Mock(jobs=AsyncMock(return_value=Mock(jobs=jobs, cursor=None)))
    return await find_modified_file(client, job_spec, batch, enumerate(names))


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    for name, seconds in (("old.csv", -60), ("new.csv", 60)):
        (tmp_path / name).write_text("")
        os.utime(name, (BEGAN.timestamp() + seconds,) * 2)
    return str(tmp_path)


async def test_only_files_that_jobs_may_have_read_count(place: str) -> None:
    both = ("old.csv", "new.csv", "text", "\0", "x" * 100_000)
    assert await find(spec(read=(place,)), both) == "new.csv"
    assert await find(spec(write=(place,)), both) == "new.csv"
    assert await find(spec(Isolation.MINIMAL), both) == "new.csv"
    assert await find(spec(read=(f"{place}/new.csv",)), ()) == f"{place}/new.csv"
    assert await find(spec(), both) is None
    assert await find(spec(read=(f"{place}/old.csv",)), both) is None
    assert await find(spec(read=(place,)), ("old.csv",)) is None


async def test_a_map_without_old_results_has_nothing_to_tell(place: str) -> None:
    assert await find(spec(read=(place,)), ("new.csv",), completed=0) is None
