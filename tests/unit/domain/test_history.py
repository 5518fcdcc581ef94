from __future__ import annotations

import math
from bisect import bisect_right
from importlib.resources import files

import apsw
import pytest

from blixard.core.storage.sqlite.migrator import load_migrations, migrate
from blixard.domain.rules.history import BOUNDS, find_quantile
from tests.seeds import seeded

DAY = 24 * 3600 * 1_000_000


@pytest.fixture(scope="module")
def store() -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    migrate(connection, load_migrations(files("blixard.core.storage") / "migrations"), applied_at=0)
    return connection


def find_bucket(microseconds: int) -> int:
    return bisect_right(BOUNDS, microseconds)


def test_the_store_has_the_same_buckets(store: apsw.Connection) -> None:
    rows = store.execute("SELECT bound FROM history_bounds WHERE bucket > 0 ORDER BY bucket").fetchall()
    assert tuple(bound for (bound,) in rows) == BOUNDS
    chance = seeded(7)
    for _ in range(2_000):
        duration = int(math.exp(chance.uniform(0, math.log(60 * DAY))))
        sql = "SELECT bucket FROM history_bounds WHERE bound <= ? ORDER BY bound DESC LIMIT 1"
        assert store.execute(sql, (duration,)).get == find_bucket(duration)


def test_the_buckets_reach_from_a_millisecond_to_thirty_days() -> None:
    assert (find_bucket(0), find_bucket(999), find_bucket(1_000)) == (0, 0, 1)
    assert find_bucket(24 * DAY) < find_bucket(31 * DAY) == len(BOUNDS) == find_bucket(400 * DAY)


@pytest.mark.parametrize("seed", range(20))
def test_quantiles_of_sums_are_within_twelve_percent(seed: int) -> None:
    """Of several lists of durations, of which only the buckets were added up."""
    chance = seeded(seed)
    durations: list[int] = []
    buckets: dict[int, int] = {}
    for _ in range(chance.randint(1, 5)):
        middle, spread = chance.uniform(8, 24), chance.uniform(0.1, 2)
        part = [
            int(min(max(chance.lognormvariate(middle, spread), 1_000), 25 * DAY)) for _ in range(chance.randint(1, 400))
        ]
        durations += part
        for duration in part:
            buckets[find_bucket(duration)] = buckets.get(find_bucket(duration), 0) + 1
    durations.sort()
    for share in (0.5, 0.95, 0.99):
        exact = durations[math.ceil(share * len(durations)) - 1] / 1e6
        assert find_quantile(buckets, share) == pytest.approx(exact, rel=0.12)


def test_nothing_has_no_quantile() -> None:
    assert find_quantile({}, 0.5) is None
