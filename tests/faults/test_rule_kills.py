"""kill -9 of server, workers, jobs and a webhook's receiver while rules bind the jobs: clocks, cancels, limits, shares,
allowed hosts, schedules.

Every rule is checked against the events in the order in which they were committed, and against what the jobs noted
while they lived.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import itertools
import json
import random
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Any

import pytest

import blixard
from blixard.domain.network.webhook import verify
from blixard.errors import InvalidTransition
from blixard.protocol.webhooks import AddWebhookRequest
from tests.faults import rule_jobs as jobs
from tests.faults.history import GIVEN_BACK, History, StoredEvent, StoredJob, whole_lines
from tests.faults.plant import Plant, plant
from tests.seeds import seeded
from tests.support.killer import KINDS, Killer, is_done
from tests.support.processes import answers
from tests.waiting import until

ROUNDS = 12
LONGEST_PAUSE = 0.6
RECEIVER_KILLS = 2
TIMEOUT, TOTAL, EXPIRES, GRACE = 0.4, 1.5, 1.0, 0.5
LATE = 20.0
"""Seconds by which a worker may be late to end what has run out of time, on a loaded machine."""
PLACES = 2
"""Jobs of the shared queue that may run at once."""
RATE, BURST = 5, 3
WEIGHTS = {"light": 1, "heavy": 3}
BACKLOG = 40
"""Jobs of the queue by weight."""
MOST_UNFAIR = 4
"""Claims by which a share may be ahead of its part: what two claims take at once, and what came back from killed
workers.
"""
ENDLESS = {"hang", "ignore", "look", "bear"}
BACK = {"lost", "released", "retried"}
RETRY = blixard.RetryPolicy(retries=50, delay=0.1, max_delay=0.5, retry_on=("KilledBySignal",), max_lost=1000)
"""A job whose process is killed has failed as far as anybody can tell."""
Job = blixard.JobFunction[..., Any]  # Any: each kind returns its own type


class Receiver:
    """A webhook's receiver in a process of its own, and what it has heard."""

    def __init__(self, site: Plant, name: str, port: int) -> None:
        self._site, self._name, self._port = site, name, port
        self._heard, self.silence = site.directory / f"{name}.heard", site.directory / f"{name}.silence"
        self._heard.touch()
        self.url = f"http://127.0.0.1:{self._port}/"
        self.address = f"127.0.0.1:{self._port}"
        self._process = self._start()
        until(lambda: answers(self._port), f"{name} listens")

    def _start(self) -> subprocess.Popen[bytes]:
        program = str(Path(__file__).with_name("receiver_program.py"))
        return self._site.launch(
            [sys.executable, program, str(self._port), str(self._heard), str(self.silence)], self._name
        )

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._process = self._start()

    def messages(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in whole_lines(self._heard)]


class Load:
    """Submits jobs of every kind, each under the name of its kind."""

    def __init__(self, app: blixard.App, notes: Path, receiver: Receiver, other: Receiver) -> None:
        self._app = app
        self._notes = notes
        self._addresses = (other.url, receiver.url)
        self._cancelling: list[blixard.JobHandle[Any]] = []
        self.acknowledged: dict[str, list[int]] = defaultdict(list)
        """When submissions of a kind were acknowledged."""
        self.cancelled: set[str] = set()
        self.ids: set[str] = set()
        self.rated = 0
        self._endless = [
            self.offer(function, name=name, grace=GRACE)
            for name, function in (
                ("hang", jobs.hang),
                ("ignore", jobs.ignore),
                ("look", jobs.look),
                ("bear", jobs.bear),
            )
        ]
        self._clocked = [
            self.offer(jobs.hang, name="timeout", timeout=TIMEOUT),
            self.offer(jobs.hang, name="total", total_timeout=TOTAL),
            self.offer(jobs.hang, name="expires", queue="closed", expires=EXPIRES),
        ]
        self._strict = {
            kind: self.offer(jobs.work, name=kind, limits=[kind], retry=blixard.RetryPolicy(max_lost=1000))
            for kind in ("drop_newest", "cancel_oldest")
        }
        self._rated = self.offer(jobs.work, name="rated", limits=["rated"])
        self._brief = self.offer(jobs.work, name="brief")
        self._fetch = self.offer(
            jobs.fetch, name="fetch", isolation="standard", allow_net=[other.address], allow_write=[str(notes)]
        )
        self.fetching: list[blixard.JobHandle[Any]] = []

    def offer(self, function: Any, **options: Any) -> Job:  # Any: as ``App.job`` takes them
        common: dict[str, Any] = {"isolation": "minimal", "env": {"NOTES": str(self._notes)}, "retry": RETRY}
        job: Job = self._app.job(**(common | options))(function)
        return job

    def fill(self) -> None:
        """Let two tenants wait in one queue, with jobs of three priorities each, the least important ones first."""
        client = self._app.client
        client.queues.set_limit("shared", blixard.LimitRule(concurrency=PLACES))
        client.queues.pause("shared")
        for priority in range(3):
            for tenant, weight in WEIGHTS.items():
                share = blixard.Share(tenant, weight=weight)
                job = self.offer(jobs.work, name=tenant, queue="shared", share=share, priority=priority)
                job.submit_batch([0.05] * BACKLOG * weight)
        client.queues.resume("shared")

    def submit(self, number: int) -> None:
        """Submit some of each kind, and cancel what nobody has ended of the round before."""
        self.cancel()
        for function in self._clocked:
            self._note(function.submit())
        for place in (number, number + 1):
            self._cancelling.append(self._note(self._endless[place % len(self._endless)].submit()))
        for _ in range(3):
            self._note(self._rated.submit(0.01))
            self.rated += 1
            for kind, function in self._strict.items():
                self._note(function.submit(0.2))
                self.acknowledged[kind].append(time.time_ns() // 1000)
        if number % 3 == 0:
            self.fetching.append(self._note(self._fetch.submit(*self._addresses)))
        brief = self._note(self._brief.submit(0.02))
        with contextlib.suppress(InvalidTransition):  # it was faster
            brief.cancel()

    def _note(self, handle: blixard.JobHandle[Any]) -> blixard.JobHandle[Any]:
        self.ids.add(handle.id)
        return handle

    def cancel_a_parent(self) -> None:
        """Cancel one that surely has children: kills may have left none of the others the time to bear any."""
        parent = self._note(self._endless[-1].submit())
        until(lambda: f"born {parent.id} " in self._notes.read_text(), "it has children")
        self._cancelling.append(parent)
        self.cancel()

    def cancel(self) -> None:
        for handle in self._cancelling:
            handle.cancel()
            self.cancelled.add(handle.id)
        self._cancelling.clear()


def prepare(client: blixard.Client, receiver: Receiver) -> str:
    """Set up limits, a closed queue and a webhook; return the webhook's secret."""
    client.limits.set("rated", blixard.LimitRule(rate=f"{RATE}/s", burst=BURST))
    for kind in ("drop_newest", "cancel_oldest"):
        client.limits.set(kind, blixard.LimitRule(concurrency=1, when_over=blixard.WhenOver(kind)))
    client.queues.set_limit("closed", blixard.LimitRule(concurrency=1))
    client.queues.pause("closed")
    return client.webhooks.add(AddWebhookRequest(name="hook", url=receiver.url, job_name="rated")).secret


def kill_all(killer: Killer, chance: random.Random, load: Load, receiver: Receiver) -> None:
    kinds = [KINDS[number % len(KINDS)] for number in range(ROUNDS)] + ["receiver"] * RECEIVER_KILLS
    chance.shuffle(kinds)
    for number, kind in enumerate(kinds):
        load.submit(number)
        time.sleep(chance.uniform(0, LONGEST_PAUSE))  # sleep: the moment of the kill, by the seed
        if kind == "receiver":
            receiver.kill()
        else:
            killer.kill(kind)


def kill_between_delivery_and_record(killer: Killer, load: Load, receiver: Receiver) -> None:
    """Kill the server when a message has arrived whose acknowledgement it has not got."""
    receiver.silence.touch()
    load.submit(0)
    until(lambda: not all(message["answered"] for message in receiver.messages()), "a message is not answered")
    killer.kill("server")
    receiver.silence.unlink()
    load.cancel_a_parent()


def finish(client: blixard.Client, receiver: Receiver, ends: int) -> None:
    """Wait until all jobs have ended and the receiver knows."""
    until(lambda: client.schedules.show("tick").fired > ROUNDS, "there were many ticks")
    client.schedules.pause("tick")
    until(lambda: is_done(client.stats()), "every job has ended", progress=lambda: client.stats().jobs)
    client.webhooks.resume("hook")  # not to wait for the end of a pause
    until(lambda: len({message["webhook-id"] for message in receiver.messages()}) >= ends, "all was delivered")


def check_clocks(history: History, notes: dict[str, list[int]]) -> None:
    for job in named(history, {"timeout", "total", "expires"}):
        attempts = history.attempts[job.id]
        assert job.finished_at is not None
        assert (job.state, job.outcome) == ("failed", "expired" if job.name == "expires" else "timed_out"), job
        lived = job.finished_at - job.created_at
        if job.name == "expires":
            assert not attempts
            assert lived >= EXPIRES * 1e6, job
        if job.name == "total":
            assert lived >= TOTAL * 1e6, job
            over = job.created_at + TOTAL * 1e6
            assert max(notes.get(job.id, [0])) <= over + LATE * 1e6, job
            assert [a.claimed_at > over for a in attempts].count(True) <= 2, f"claimed again and again: {attempts}"
        if job.name == "timeout":
            assert [a.outcome for a in attempts].count("timed_out") == 1, attempts
            assert attempts[-1].finished_at - attempts[-1].claimed_at >= TIMEOUT * 1e6, attempts


def check_cancels(history: History, load: Load) -> None:
    """What was cancelled ended so, and with it all its children."""
    endless = named(history, ENDLESS)
    assert {job.id for job in endless if job.parent is None} == load.cancelled
    assert {job.state for job in endless} == {"cancelled"}
    parents = {job.parent for job in endless} - {None}
    assert parents, "no job had a child when it was cancelled"


def check_nothing_outlives_its_end(history: History, notes: dict[str, list[int]]) -> None:
    for job_id, moments in notes.items():
        end = history.jobs[job_id].finished_at
        assert end is not None
        assert max(moments) <= end, f"it lived {(max(moments) - end) / 1e6} s after its end: {history.jobs[job_id]}"


def check_limits(history: History, load: Load) -> None:
    for names, most in ((set(WEIGHTS), PLACES), ({"drop_newest"}, 1), ({"cancel_oldest"}, 1)):
        for running in leases(history, names):
            assert len(running) <= most, f"{len(running)} leases of {names}: {running}"
    attempts = [attempt for job in named(history, {"rated"}) for attempt in history.attempts[job.id]]
    # The token of a prefetched job is refunded if its worker releases it unstarted.
    claims = sorted(a.claimed_at for a in attempts if a.outcome != "released" or a.started_at is not None)
    for (one, begun), (other, ended) in itertools.combinations(enumerate(claims), 2):
        assert other - one + 1 <= BURST + RATE * (ended - begun) / 1e6, f"too many claims: {claims[one : other + 1]}"
    for kind, moments in load.acknowledged.items():
        # A kill of the job's own process is a failure, and these are not tried again.
        told = {job.state for job in named(history, {kind}) if "KilledBySignal" not in (job.error or "")}
        assert told == {"completed", "cancelled"}, f"{kind}: {told}"
        for moment in moments:
            left = [job for job in named(history, {kind}) if job.created_at < moment < _leaving(job)]
            assert len(left) <= 1, f"{kind} left {len(left)}: {left}"


def _leaving(job: StoredJob) -> float:
    return min(moment for moment in (job.cancel_requested_at, job.finished_at, float("inf")) if moment is not None)


def check_order(history: History) -> None:
    """Of each tenant the more important jobs were taken first, and each tenant got its part while both had jobs
    waiting.
    """
    waiting = {name: {job.id for job in named(history, {name})} for name in WEIGHTS}
    untried = {name: set(ids) for name, ids in waiting.items()}
    claims: Counter[str] = Counter()
    ahead = 0.0
    # events of one kind and moment are those of one statement
    for (kind, _), events in itertools.groupby(events_of(history, set(WEIGHTS)), lambda event: (event.kind, event.at)):
        changed = [history.jobs[event.job_id] for event in events]
        for job in changed:
            if kind in BACK:
                waiting[job.name].add(job.id)
            if kind == "claimed":
                waiting[job.name].discard(job.id)
                claims[job.name] += 1
        if kind != "claimed":
            continue
        first = [job for job in changed if job.id in untried[job.name]]
        for tenant in WEIGHTS:
            untried[tenant].difference_update(job.id for job in first)
        for job in first:
            better = [other for other in untried[job.name] if history.jobs[other].place < job.place]
            assert not better, f"{job} came before {better}"
        if all(waiting.values()):
            ahead = max(ahead, abs(claims["heavy"] / WEIGHTS["heavy"] - claims["light"]))
    print(f"claims: {dict(claims)}; a share was ahead by {ahead:.1f}")
    assert ahead <= MOST_UNFAIR


def check_ticks(history: History) -> None:
    """Each second from the first tick on became one job, which its id says."""
    ticks = sorted(dt.datetime.fromisoformat(job.id.partition(".")[2]) for job in named(history, {"tick"}))
    assert len(ticks) > ROUNDS
    assert {later - one for one, later in itertools.pairwise(ticks)} == {dt.timedelta(seconds=1)}, ticks


def check_messages(history: History, messages: list[dict[str, Any]], secret: str) -> None:
    """Each end was told at least once, in order, signed, and always under the same id."""
    told: dict[str, str] = {}
    for message in messages:
        identity = message["webhook-id"]
        assert verify(
            secret, identity, message["webhook-timestamp"], message["body"].encode(), message["webhook-signature"]
        )
        job_id = json.loads(message["body"])["data"]["job_id"]
        assert told.setdefault(identity, job_id) == job_id, "one id for two events"
    ends = [event.job_id for event in events_of(history, {"rated"}) if event.kind == "completed"]
    assert list(told.values()) == ends
    print(f"messages: {len(messages)}, of which sent again: {len(messages) - len(told)}")
    assert len(messages) > len(told), "no kill came between delivery and record"


def named(history: History, names: AbstractSet[str]) -> list[StoredJob]:
    found = [job for job in history.jobs.values() if job.name in names]
    assert found, f"there are no jobs of {names}"
    return found


def events_of(history: History, names: AbstractSet[str]) -> list[StoredEvent]:
    return [event for event in history.order if history.jobs[event.job_id].name in names]


def leases(history: History, names: AbstractSet[str]) -> Iterator[frozenset[str]]:
    """Yield who holds a lease after each event."""
    running: set[str] = set()
    for event in events_of(history, names):
        if event.kind == "claimed":
            running.add(event.job_id)
        elif event.kind not in {"started", "cancel_requested"}:
            running.discard(event.job_id)
        yield frozenset(running)


def read_notes(path: Path) -> dict[str, list[int]]:
    """Return the moments in which each job was alive."""
    notes: dict[str, list[int]] = defaultdict(list)
    for line in path.read_text().splitlines():
        _, job_id, moment = line.split()
        notes[job_id].append(int(moment))
    return notes


@pytest.mark.timeout(300)
def test_rules_hold_under_kills(tmp_path: Path) -> None:
    chance = seeded()
    notes_path = tmp_path / "notes"
    notes_path.touch()
    notes_path.chmod(0o666)
    settings = {"leases__duration": "5s", "maintenance__interval": "200ms", "worker__types": "process"}
    with plant(tmp_path, **settings, worker__slots=8, webhooks__allow_private=True) as site:
        killer = Killer(site, chance)
        receiver, other = Receiver(site, "receiver", site.port + 1), Receiver(site, "other", site.port + 2)
        app = blixard.App("rules", server=site.url)
        try:
            secret = prepare(app.client, receiver)
            load = Load(app, notes_path, receiver, other)
            load.fill()
            app.schedule("tick", load.offer(jobs.work, name="tick"), 1, args=[0.01], missed="all")
            kill_all(killer, chance, load, receiver)
            kill_between_delivery_and_record(killer, load, receiver)
            finish(app.client, receiver, load.rated)
            fetched = [handle.result() for handle in load.fetching]
        finally:
            app.close()
        assert site.stop(killer.remote) == 0
        assert site.stop(killer.server) == 0
        history, notes = History(site.data_dir), read_notes(notes_path)
        history.check(load.ids)
        check_clocks(history, notes)
        check_cancels(history, load)
        check_nothing_outlives_its_end(history, notes)
        check_limits(history, load)
        check_order(history)
        check_ticks(history)
        check_messages(history, receiver.messages(), secret)
        assert {tuple(answers) for answers in fetched} == {("200", "none")}
        hurt = len(history.attempts_with(*GIVEN_BACK))
        print(f"kills: {dict(killer.hits)}; jobs: {len(history.jobs)}; attempts given back: {hurt}")
        assert sum(killer.hits.values()) == ROUNDS + 1
        assert hurt > 1, "the kills took hardly any attempt from a worker"
        site.check_no_traceback()
