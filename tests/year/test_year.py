"""After a year, a server has leaked nothing, does no more work per day, and still applies its rules.

A new table needs traffic in ``traffic.py``, and a new kind of configuration needs a check in ``rules.py``.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import apsw
import pytest

from blixard.core.services.dispatch.placement import MAX_CACHE_SIZE
from blixard.core.storage.repositories.rows import SpecDecoder
from blixard.core.storage.sqlite.statement_keeper import MAX_HELD, PERIOD
from tests.conformance.services.receiver import Receiver
from tests.support.environments import ROOT
from tests.year.census import Census
from tests.year.rules import REST_DAYS, RULES
from tests.year.simulation import DAYS, Year
from tests.year.traffic import DAILY

ALWAYS_EMPTY = {"intake", "old_runs", "stream_values", "store_facts", "deferred_retries", "place_borrowers"}
"""Only earlier releases fill the first three. The next has a few fixed names; the others empty when their jobs run."""
CONNECTIONS = 2
"""Only the inline reader and the writer keep their statements compiled."""
MAY_GROW = {
    "table queues": DAYS + 10,  # Pausing an unknown queue is an error, so names are kept.
    "table webhook_deliveries": 200,  # Each webhook keeps 100.
    "PlacementService._bodies": MAX_CACHE_SIZE,
    "PlacementService._allowances": MAX_CACHE_SIZE,
    "SpecDecoder._cache": SpecDecoder.MAX_CACHED,
    "StatementKeeper._held": MAX_HELD * CONNECTIONS,
    "StatementKeeper._used": PERIOD * CONNECTIONS,
    "StatementKeeper._used_before": PERIOD * CONNECTIONS,
}
"""What has no retention period, and the size that it may reach."""


@pytest.fixture
def steps(monkeypatch):
    """Counts the thousands of SQLite steps on all connections."""
    counter = Counter()

    def count():
        counter["thousands"] += 1
        return False  # True would abort the statement.

    def watch(connection):
        connection.set_progress_handler(count, 1000)

    monkeypatch.setattr(apsw, "connection_hooks", [*apsw.connection_hooks, watch])
    return counter


@pytest.fixture
async def year(tmp_path, monkeypatch, steps):
    monkeypatch.chdir(tmp_path)
    async with Receiver() as receiver:
        year = Year(tmp_path / "data", receiver, monkeypatch)
        await year.plane.open()
        yield year
        await year.plane.maintenance._sender.stop()
        await year.plane.close()


async def live(year, steps, days_between):
    checks = []
    for configure in RULES:
        year.code = await year.blob()  # Nothing else may keep a rule's code alive.
        checks.append(await configure(year))
    samples = []
    costs = []
    with contextlib.closing(Census(year)) as census:
        for day in range(0, DAYS + 1, days_between):
            steps.clear()
            await year.begin_day(day)
            for run_traffic in DAILY:
                await run_traffic(year)
            await year.work()
            await year.wait(8 * 3600)
            await year.work()
            if day and day % REST_DAYS == 0:
                costs.append(steps["thousands"])
                for check in checks:
                    await check()
                samples.append(census.count())
        empty = census.list_empty_tables()
    sizes = {name: [sample[name] for sample in samples] for name in sorted(samples[-1])}
    print(f"thousand steps a day: {costs}", *(f"{name}: {each}" for name, each in sizes.items() if any(each)), sep="\n")
    growing = {name: (a, b, c) for name, (a, b, c) in sizes.items() if a < b < c and c > MAY_GROW.get(name, 0)}
    assert empty <= ALWAYS_EMPTY, "add traffic for these tables to traffic.py"
    assert growing == {}
    assert 0 < costs[-1] <= 1.1 * costs[0]


async def test_one_day_a_month(year, steps):
    await live(year, steps, days_between=30)


@pytest.mark.release
@pytest.mark.timeout(3600)
async def test_every_day_and_then_the_demo(year, steps):
    await live(year, steps, days_between=1)
    await year.plane.close()
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(year.directory), "PATH": path}
    output = await asyncio.to_thread(subprocess.check_output, ["bash", ROOT / "scripts/demo"], env=env, text=True)
    print(output)
    assert "counted 78498 primes" in output
