"""Seeded freezes, dropped packets, forgotten connections and delay, around one server and around a cluster."""

import asyncio
import fcntl
import json
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.counterparts.networks import faults
from tests.counterparts.networks.deployment import CLIENT, WORKERS, deploy
from tests.faults.history import whole_lines
from tests.seeds import seeded
from tests.waiting import PATIENCE, until

LOAD_PROGRAM = Path(__file__).with_name("load_program.py")
# All hosts share one file system, so the lock shows whether any process of an earlier attempt is alive.
LONG_JOB = """
exec 9> "$SITE/$BLIXARD_JOB_ID.lock"
flock -n 9 || echo "overlap $BLIXARD_JOB_ID" >> "$SITE/marks"
echo "begin $BLIXARD_JOB_ID" >> "$SITE/marks"
while [ ! -e "$SITE/gate" ]; do sleep 0.5; done
"""


def read_marks(site):
    return whole_lines(site.directory / "marks")


def start_long_job(site, job_id, *options):
    options = ["--id", job_id, "--isolation", "minimal", "--env", f"SITE={site.directory}", *options]
    site.call("submit", *options, "--", "sh", "-ec", LONG_JOB)
    until(lambda: f"begin {job_id}" in read_marks(site), f"{job_id} runs")


def is_running(site, job_id):
    with (site.directory / f"{job_id}.lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def finish_long_jobs(site, *ids):
    """Let the jobs finish, and return the outcomes of their attempts."""
    (site.directory / "gate").touch()
    site.call("wait", *ids)
    details = [json.loads(site.call("job", job_id, "--json")) for job_id in ids]
    return [[attempt["outcome"] for attempt in detail["attempts"]] for detail in details]


def wait_for_recovery(site, load):
    """Wait until each worker has claimed further jobs, so that two faults do not add up to one long outage."""
    seen = len(read_marks(site))

    def has_recovered():
        assert load.poll() is None, "a submission failed"
        started = Counter(mark.removeprefix("begin ").partition("-")[0] for mark in read_marks(site)[seen:])
        return all(started[name] >= 2 for name in WORKERS)

    until(has_recovered, "both workers start jobs")


def choose_sample(choices, random):
    """Return one fault of each kind. A freeze and dropped packets hit a node, since a silent node is the hard case."""
    on_nodes = [choice for choice in choices if choice[1] in {"leader", "follower"}]
    pools = {faults.freeze: on_nodes, faults.drop: on_nodes, faults.forget: choices, faults.delay: choices}
    return [random.choice([choice for choice in pool if choice[0] is kind]) for kind, pool in pools.items()]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.release), 3], ids=["server", "cluster"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in (1, 2))])
async def test_silent_faults_interrupt_no_job(count, seed):
    random = seeded(seed)
    chosen = faults.list_faults(count)
    chosen = chosen if seed else choose_sample(chosen, random)
    random.shuffle(chosen)
    async with deploy(count) as site:
        (site.directory / "marks").touch()
        site.start_worker("proxied", "proxied", "default")
        start_long_job(site, "movable")
        site.start_worker("direct", "direct", "default")
        start_long_job(site, "fixed", "--queue", "direct")
        program = [sys.executable, "-I", LOAD_PROGRAM, *WORKERS]
        load = site.launch(CLIENT, program, "load", **site.client_settings)
        wait_for_recovery(site, load)

        for fault, target, seconds in chosen:
            await faults.inject(site, fault, target, seconds, random)
            wait_for_recovery(site, load)
            assert [is_running(site, "movable"), is_running(site, "fixed")] == [True, True]
            assert max(Counter(read_marks(site)).values()) == 1, "a job has started again"

        (site.directory / "stop").touch()
        assert load.wait(PATIENCE) == 0
        report = json.loads(next(site.directory.glob("*-load.out")).read_text())
        assert report == {job_id: ["completed", [f"{job_id}\n"]] for job_id in report}
        assert sorted(read_marks(site)) == sorted(f"begin {job_id}" for job_id in (*report, "movable", "fixed"))

        # Beyond the tolerance, the job moves, but never runs in two places.
        async with faults.drop(site, WORKERS["proxied"]):
            until(lambda: read_marks(site).count("begin movable") == 2, "the job runs on the other worker")
        assert "overlap movable" not in read_marks(site)
        assert finish_long_jobs(site, "movable", "fixed") == [["lost", "completed"], ["completed"]]


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_offline_grace_outlasts_five_minutes():
    exceptions = {"limited": ["--limit", "one"], "unique": ["--unique-key", "key"]}
    survivors = {"plain": [], "once": ["--at-most-once"]}
    async with deploy(1) as site:
        (site.directory / "marks").touch()
        site.call("limit", "set", "one", "--concurrency", "1")
        site.start_worker("direct", "default", worker__offline_grace="10m")
        for job_id, options in (exceptions | survivors).items():
            start_long_job(site, job_id, *options)
        site.processes[1].kill()
        await asyncio.sleep(300)  # This is the length of the outage.
        assert [job_id for job_id in exceptions | survivors if is_running(site, job_id)] == list(survivors)
        site.serve(1, server__host=site.network.address(1))
        until(lambda: all(is_running(site, job_id) for job_id in exceptions), "the stopped jobs run again")
        assert finish_long_jobs(site, *survivors) == [["completed"], ["completed"]]
