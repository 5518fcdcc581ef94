"""kill -9 of server, workers and jobs while jobs use steps, children, dependencies, batches, unique keys, limits,
delays and retries.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, cast

import pytest

import blixard
from tests.faults import feature_jobs as jobs
from tests.faults.history import GIVEN_BACK, History
from tests.faults.plant import plant
from tests.release import cells
from tests.seeds import seeded
from tests.support.killer import KINDS, Killer

ROUNDS = 24
LONGEST_PAUSE = 0.6
MEMBERS = 5
"""Jobs of each batch."""
DELAY = 1.0
PATIENCE = 180.0
RETRY = blixard.RetryPolicy(
    retries=50, delay=0.1, max_delay=0.5, retry_on=("ValueError", "KilledBySignal"), max_lost=1000
)
"""A job whose process is killed has failed as far as anybody can tell."""
Handle = blixard.JobHandle[Any]  # Any: each kind returns its own type


class Load:
    """Submits one of each kind a round, and knows what each must have come to."""

    def __init__(self, app: blixard.App, notes: Path) -> None:
        def offer(function: Any, **options: Any) -> Any:  # Any: as ``App.job`` takes them
            return app.job(isolation="minimal", env={"NOTES": str(notes)}, retry=RETRY, **options)(function)

        self._app = app
        self._order, self._parent, self._add = offer(jobs.order), offer(jobs.parent), offer(jobs.add)
        self._pair, self._later = offer(jobs.pair, limits=["pair"]), offer(jobs.later, delay=DELAY)
        self._flaky, self._member, self._callback = offer(jobs.flaky), offer(jobs.member), offer(jobs.callback)
        self.handles: dict[str, list[tuple[int, Handle]]] = defaultdict(list)
        self.due: dict[str, float] = {}

    def submit(self, number: int) -> None:
        for kind, function in (("order", self._order), ("parent", self._parent), ("flaky", self._flaky)):
            self.handles[kind].append((number, function.submit(number)))
        self.handles["pair"] += [(number, self._pair.submit(number)) for _ in range(3)]
        due = time.time() + DELAY
        later = self._later.submit(number)
        self.handles["later"].append((number, later))
        self.due[later.id] = due
        with self._app.transaction():
            first = self._add.submit(number, 1)
            second = self._add.submit(first, 10)
            third = self._add.submit(second, first)
        self.handles["graph"].append((number, third))
        batch = self._member.submit_batch([number] * MEMBERS)
        self.handles["unique"].append((number, self.submit_once(number)))
        self.handles["callback"].append((number, self._callback.options(after=batch).submit(number)))

    def submit_once(self, number: int) -> Handle:
        """Submit a job that only the first call stores."""
        once = self._add.options(unique_key=f"once-{number}", unique_scope=3600)
        return cast("Handle", once.submit(number, 0))

    def ends(self) -> dict[str, list[tuple[int, str, Any]]]:
        """Return number, id and result of each, by kind."""
        return {
            kind: [(number, handle.id, handle.result(timeout=PATIENCE)) for number, handle in handles]
            for kind, handles in self.handles.items()
        }


def read_notes(path: Path) -> dict[str, dict[str, list[str]]]:
    """Return the values by word and job."""
    notes: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for line in path.read_text().splitlines():
        word, job_id, value = line.split()
        notes[word][job_id].append(value)
    return notes


def check_steps(ends: list[tuple[int, str, Any]], notes: dict[str, dict[str, list[str]]]) -> None:
    """What a step has returned once it returns for ever, and the job's result is made of it."""
    for number, job_id, result in ends:
        for word, token in zip(("first", "second"), result, strict=False):
            assert set(notes[f"saw-{word}"][job_id]) == {token}, (job_id, word, result)
            assert token in notes[f"made-{word}"][job_id]
        assert result[2] == str(number)


def check_children(ends: list[tuple[int, str, Any]], notes: dict[str, dict[str, list[str]]], history: History) -> None:
    """Each parent has two children, however often it was begun, and each of them has completed."""
    ids = [child for _, _, children in ends for child in children]
    assert len(set(ids)) == 2 * len(ends)
    assert set(notes["child"]) == set(ids), "a child was submitted twice, or one did not run"
    assert {history.jobs[job_id].state for job_id in ids} == {"completed"}


def check_rest(load: Load, ends: dict[str, list[tuple[int, str, Any]]], notes: dict[str, dict[str, list[str]]]) -> None:
    assert [result for _, _, result in ends["graph"]] == [2 * number + 12 for number, _, _ in ends["graph"]]
    assert {result for _, _, result in ends["callback"]} == {MEMBERS}, "a callback ran before its batch had ended"
    assert [job_id for _, job_id, _ in ends["unique"]] == [job_id for _, job_id, _ in ends["unique again"]]
    assert not notes["over"], f"more than {jobs.PLACES} of a limit ran at once: {dict(notes['over'])}"
    assert {place for places in notes["held"].values() for place in places} == {"0", "1"}
    for kind in ("pair", "later", "flaky"):
        assert all(number == result for number, _, result in ends[kind]), kind
    for _, job_id, _ in ends["later"]:
        assert all(float(begun) >= load.due[job_id] for begun in notes["later"][job_id]), job_id
    assert all(len(notes["tried"][job_id]) > jobs.FAILURES for _, job_id, _ in ends["flaky"])


@pytest.mark.timeout(400)
@pytest.mark.parametrize("rounds", cells([ROUNDS // 2, ROUNDS], ci=[ROUNDS // 2]))
def test_features_survive_kills(tmp_path: Path, rounds: int) -> None:
    chance = seeded()
    settings = {"leases__duration": "5s", "maintenance__interval": "200ms", "worker__types": "process"}
    notes_path = tmp_path / "notes"
    notes_path.touch()
    with plant(tmp_path, **settings, worker__slots=3) as site:
        killer = Killer(site, chance)
        app = blixard.App("features", server=site.url)
        try:
            app.client.limits.set("pair", blixard.LimitRule(concurrency=jobs.PLACES))
            load = Load(app, notes_path)
            kinds = [KINDS[number % len(KINDS)] for number in range(rounds)]
            chance.shuffle(kinds)
            for number, kind in enumerate(kinds):
                load.submit(number)
                time.sleep(chance.uniform(0, LONGEST_PAUSE))  # sleep: the moment of the kill, by the seed
                killer.kill(kind)
            load.handles["unique again"] = [(number, load.submit_once(number)) for number in range(rounds)]
            ends = load.ends()
        finally:
            app.close()
        assert site.stop(killer.remote) == 0
        assert site.stop(killer.server) == 0
        history, notes = History(site.data_dir), read_notes(notes_path)
        history.check([job_id for kind in ends.values() for _, job_id, _ in kind])
        check_steps(ends["order"], notes)
        check_children(ends["parent"], notes, history)
        check_rest(load, ends, notes)
        hurt = len(history.attempts_with(*GIVEN_BACK))
        print(f"kills: {dict(killer.hits)}; jobs: {len(history.jobs)}; attempts given back: {hurt}")
        assert Counter(kinds) == killer.hits
        assert hurt > 1, "the kills took hardly any attempt from a worker"
        site.check_nothing_left()
        site.check_no_traceback()
