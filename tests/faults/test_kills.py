"""kill -9 of everything, again and again, under load: nothing acknowledged is lost, nothing completes twice.

``BLIXARD_TEST_KILLS`` makes it longer.
"""

from __future__ import annotations

import json
import os
import random
import threading
from collections import Counter
from pathlib import Path

import pytest

from blixard.client.links.outage import GIVE_UP_SECONDS
from tests.faults.history import GIVEN_BACK, History, Marks
from tests.faults.load import Kind, Submitter, make_kinds
from tests.faults.plant import Plant, plant
from tests.release import cells
from tests.seeds import choose_seed
from tests.support.killer import KINDS, Killer, is_done
from tests.waiting import until

KILLS = int(os.environ.get("BLIXARD_TEST_KILLS", "36"))
JOBS_PER_KILL = 45
CLIENTS = 4
LONGEST_PAUSE = 1.2
"""Seconds between two kills."""
LONGEST_DELAY = 0.05
"""Seconds between the begin of a burst of submissions and the kill."""


def plan_kills(chance: random.Random, kills: int) -> list[str]:
    """Return the kinds in random order, each about as often as the others."""
    kinds = [KINDS[number % len(KINDS)] for number in range(kills)]
    chance.shuffle(kinds)
    return kinds


@pytest.mark.timeout(KILLS * 60)
@pytest.mark.parametrize("kills", cells([KILLS // 2, KILLS], ci=[KILLS // 2]))
def test_kills_lose_nothing_and_complete_nothing_twice(tmp_path: Path, kills: int) -> None:
    seed = choose_seed()
    settings = {"leases__duration": "5s", "maintenance__interval": "200ms", "worker__types": "process"}
    with plant(tmp_path, **settings, worker__slots=2) as site:
        marks = Marks(tmp_path / "marks")
        chance = random.Random(seed)
        killer = Killer(site, chance)
        submitters = start_load(site, marks, seed, kills)
        kill_all(killer, chance, submitters, kills)
        finish_load(site, submitters)
        assert site.stop(killer.remote) == 0
        assert site.stop(killer.server) == 0
        site.check_nothing_left()
        check_outcome(site, marks, submitters, kills)
        tell(killer, submitters, History(site.data_dir), kills)
        site.check_no_traceback()


def start_load(site: Plant, marks: Marks, seed: int, kills: int) -> list[Submitter]:
    kinds = make_kinds(site.client(), site.directory, marks.path)
    total = kills * JOBS_PER_KILL // CLIENTS
    # Half of them leave it to the client to reach the server again; the others repeat by themselves, and count.
    clients = [site.client(patience=GIVE_UP_SECONDS if number % 2 else 0.0) for number in range(CLIENTS)]
    submitters = [
        Submitter(client, kinds, name=f"client{number}", seed=seed + number, total=total)
        for number, client in enumerate(clients)
    ]
    for submitter in submitters:
        submitter.start()
    return submitters


def allow(submitters: list[Submitter], share: float) -> None:
    for submitter in submitters:
        submitter.allow(share)


def kill_all(killer: Killer, chance: random.Random, submitters: list[Submitter], kills: int) -> None:
    pause = threading.Event()
    try:
        for number, kind in enumerate(plan_kills(chance, kills)):
            allow(submitters, (number + 0.5) / kills)
            pause.wait(chance.uniform(0, LONGEST_PAUSE))
            allow(submitters, (number + 1) / kills)  # so that the kill comes while clients submit
            pause.wait(chance.uniform(0, LONGEST_DELAY))
            if kind == "server":
                allow(submitters, (number + 2) / kills)  # more than can be done before it is gone
            killer.kill(kind)
    except BaseException:
        for submitter in submitters:
            submitter.stop()
        raise


def finish_load(site: Plant, submitters: list[Submitter]) -> None:
    """Wait until every client has delivered all, and every job has ended."""
    until(
        lambda: not any(submitter.is_alive() for submitter in submitters),
        "every client has delivered all",
        progress=lambda: [len(submitter.acknowledged) for submitter in submitters],
    )
    for submitter in submitters:
        if submitter.error is not None:
            raise submitter.error
    client = site.client()
    until(lambda: is_done(client.stats()), "every job has ended", progress=lambda: client.stats().jobs)


def check_outcome(site: Plant, marks: Marks, submitters: list[Submitter], kills: int) -> None:
    history = History(site.data_dir)
    acknowledged = {job_id: job for submitter in submitters for job_id, job in submitter.acknowledged.items()}
    assert len(acknowledged) >= kills * JOBS_PER_KILL - CLIENTS
    history.check(acknowledged)
    marks.check(history)
    for job_id, submitted in acknowledged.items():
        _check_result(history, job_id, submitted.kind, submitted.number)
    for submitter in submitters:
        for job_id, told in submitter.ended.items():
            job = history.jobs[job_id]
            assert (told.state, told.attempt) == (job.state, job.attempt), f"told {told}, stored {job}"


def _check_result(history: History, job_id: str, kind: Kind, number: int) -> None:
    job = history.jobs[job_id]
    if not kind.succeeds:
        assert job.state == "failed", job
        return
    assert job.state == "completed", f"{job} {history.attempts[job_id]}"
    if kind.returns:
        assert json.loads(job.result or "null") == {"number": number, "square": number * number}


def tell(killer: Killer, submitters: list[Submitter], history: History, kills: int) -> None:
    given_back = history.attempts_with(*GIVEN_BACK)
    refused = sum(submitter.refused for submitter in submitters)
    unknown = sum(submitter.unknown for submitter in submitters)
    outcomes = Counter(attempt.outcome for attempts in history.attempts.values() for attempt in attempts)
    print(f"kills: {dict(killer.hits)}; submissions without a server: {refused}, without an answer: {unknown}")
    print(f"jobs: {len(history.jobs)}; attempts: {dict(outcomes)}")
    assert sum(killer.hits.values()) >= min(30, kills * 5 // 6)
    assert all(killer.hits[kind] for kind in KINDS), f"a kind of kill hit nothing: {killer.hits}"
    assert refused + unknown > 0, "no kill hit a submission"
    assert len(given_back) >= kills // 4, "the kills hardly hit any job"
    workers = {attempt.worker for attempt in history.attempts_with("completed")}
    assert len(workers) > 1, f"only one worker did all the work: {workers}"
