"""kill -9 of server, workers and jobs while others wait for what comes out of jobs: streams, files, secrets, signals,
events, failed jobs.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import blixard
from blixard.domain.event import EventType
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.events import EventFilter
from blixard.protocol.jobs import JobFilter
from tests.faults import outcome_jobs as jobs
from tests.faults.history import History
from tests.faults.plant import Plant, plant
from tests.seeds import seeded
from tests.support.killer import KINDS, Killer

ROUNDS = 12
STUBBORN = 40
KEY = "correct-horse-battery"
RETRY = blixard.RetryPolicy(retries=50, delay=0.1, max_delay=0.5, retry_on=("KilledBySignal",), max_lost=1000)
"""A job whose process is killed has failed as far as anybody can tell."""


def follow(app: blixard.App, total: int) -> Iterator[str]:
    """Yield the ids of completed jobs as the events tell of them, until there are so many."""
    where = EventFilter(types=(EventType.COMPLETED,))
    for count, event in enumerate(app.client.stream_events(after=0, where=where), 1):
        yield event.job_id
        if count == total:
            return


def check_secret(app: blixard.App, site: Plant, ids: list[str]) -> None:
    """It is shown nowhere, and lies nowhere in clear."""
    for job_id in ids:
        output = b"".join(entry.data for entry in app.client.logs(job_id).entries)
        assert b"the key is ***" in output
    files = [path for path in site.directory.rglob("*") if path.is_file() and not path.is_symlink()]
    assert len(files) > 10
    assert [path for path in files if KEY.encode() in read_if_there(path)] == []


def read_if_there(path: Path) -> bytes:
    """Return the content of a file that its process may remove at any time."""
    with contextlib.suppress(FileNotFoundError):
        return path.read_bytes()
    return b""


@pytest.mark.timeout(400)
def test_what_comes_out_of_jobs_survives_kills(tmp_path: Path) -> None:
    chance = seeded()
    settings = {"leases__duration": "5s", "maintenance__interval": "200ms", "worker__types": "process"}
    with plant(tmp_path, **settings, worker__slots=3) as site:
        pool = ThreadPoolExecutor(2 * ROUNDS)
        killer = Killer(site, chance)
        app = blixard.App("outcomes", server=site.url)
        try:
            app.client.secrets.set("API_KEY", KEY)
            following = pool.submit(lambda: list(follow(app, ROUNDS + STUBBORN + 1)))
            deliver = app.job(isolation="minimal", secrets=["API_KEY"], retry=RETRY)(jobs.deliver)
            mended = {"MENDED": str(tmp_path / "mended")}
            stubborn = app.job(isolation="minimal", env=mended, retry=RETRY, tags=["stubborn"])(jobs.stubborn)
            broken = [stubborn.submit(number) for number in range(STUBBORN)]
            lingering = app.job(isolation="minimal", env=mended, retry=RETRY)(jobs.linger).submit()
            handles, streams = [], []
            kinds = [KINDS[number % len(KINDS)] for number in range(ROUNDS)]
            chance.shuffle(kinds)
            for number, kind in enumerate(kinds):
                handles.append(deliver.submit(number))
                streams.append(pool.submit(lambda handle: list(handle.stream()), handles[-1]))
                handles[-1].signal("order", f"o{number}")
                time.sleep(chance.uniform(0, 0.5))  # sleep: the moment of the kill, by the seed
                killer.kill(kind)
            for number, (handle, stream) in enumerate(zip(handles, streams, strict=True)):
                assert stream.result() == [[number, place, f"o{number}"] for place in range(jobs.VALUES)]
                files = [(artifact.name, artifact.read()) for artifact in handle.artifacts()]
                assert files == [("order.txt", f"{number}: o{number}".encode())]
            for failed in broken:
                with pytest.raises(blixard.JobFailed, match="it is broken"):
                    failed.result()
            (tmp_path / "mended").touch()
            request = BulkRequest(action=BulkAction.RETRY, where=JobFilter(tag="stubborn"), error_type="LookupError")
            retrying = pool.submit(app.client.bulk, request)
            killer.kill("server")
            retrying.result()
            lingering.result()
            assert blixard.gather(*broken) == list(range(STUBBORN))
            assert Counter(following.result()) == Counter(handle.id for handle in [*handles, *broken, lingering])
            check_secret(app, site, [handle.id for handle in handles])
        finally:
            app.close()  # which ends what still waits
            pool.shutdown()
        assert site.stop(killer.remote) == 0
        assert site.stop(killer.server) == 0
        History(site.data_dir).check([handle.id for handle in [*handles, *broken]])
        assert Counter([*kinds, "server"]) == killer.hits
        site.check_nothing_left()
        site.check_no_traceback()
