"""Long workflows on a real server and worker: kills, deploys, and a cost that does not grow."""

import contextlib
import functools
from pathlib import Path

import apsw
import psutil
import pytest

from tests.faults import long_run_jobs as jobs
from tests.faults.plant import plant
from tests.waiting import PATIENCE, until

release = pytest.mark.release
pytestmark = pytest.mark.timeout(1500)


class Site:
    def __init__(self, processes, *, is_installed):
        self._processes = processes
        self._is_installed = is_installed
        self._running = {}
        self.restart("server")
        self.deploy(1)

    def restart(self, name):
        if name in self._running:
            self._running[name].kill()
            self._running[name].wait(PATIENCE)
        if name == "server":
            self._running[name] = self._processes.serve("--no-worker")
        else:
            options = ["--app", "agent:app"] if self._is_installed else []
            self._running[name] = self._processes.start("worker", *options, name=name, server__url=self._processes.url)

    def deploy(self, version):
        source = Path(jobs.__file__).read_text().replace("VERSION = 1", f"VERSION = {version}")
        source = source.replace("INSTALLED = False", f"INSTALLED = {self._is_installed}")
        (self._processes.directory / "agent.py").write_text(source)
        command = self._processes.start("deploy", "agent.py", name="deploy", server__url=self._processes.url)
        assert command.wait(PATIENCE) == 0
        if self._is_installed or version == 1:
            self.restart("worker")


@pytest.mark.parametrize(
    ("rounds", "is_installed"),
    [(100, False), pytest.param(2000, False, marks=release), pytest.param(2000, True, marks=release)],
)
def test_agent_survives_kills_and_deploys(tmp_path, rounds, is_installed):
    log = tmp_path / "model.log"
    log.touch()
    victims = {1: "worker", 3: "server"} | ({6: "worker", 8: "server"} if rounds > 100 else {})
    deploys = {2: 2, 5: 3}

    def read_calls():
        return [tuple(map(int, line.split())) for line in log.read_text().splitlines()]

    def await_round(number):
        until(lambda: any(call[0] >= number for call in read_calls()) or run.done(), f"round {number} runs")

    with plant(tmp_path, leases__duration="2s") as processes, jobs.app.using(processes.client()):
        site = Site(processes, is_installed=is_installed)
        run = jobs.app.function("long.agent").submit(str(log), rounds)
        for tenth in range(10):
            run.signal("go")
            await_round(tenth * rounds // 10 + rounds // 20)
            if tenth in victims:
                site.restart(victims[tenth])
            if tenth in deploys:
                site.deploy(deploys[tenth])
        result = run.result(timeout=PATIENCE)
        detail = run.detail()

    calls = read_calls()
    numbers = [number for number, _, _ in calls]
    answers = {number: answer for number, answer, _ in calls}
    interruptions = sum(attempt.outcome in {"lost", "released"} for attempt in detail.attempts)
    print(f"{len(calls)} model calls in {len(detail.attempts)} attempts, {interruptions} interrupted")
    # Only a call that was interrupted before its result was stored may be made again.
    assert numbers == sorted(numbers)
    assert len(calls) - rounds <= interruptions
    assert interruptions or rounds == 100
    assert result == functools.reduce(jobs.fold, (3 * answers[number] + 3 for number in range(rounds)), 0)
    assert {version for _, _, version in calls} == {1, 2, 3}
    assert not detail.warnings


def measure_cpu(processes):
    """Return the CPU seconds of the server, its worker and their jobs."""
    total = 0
    for process in processes.left_behind():
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


@release
@pytest.mark.alone
def test_steps_have_linear_cost(tmp_path):
    costs = {}
    with plant(tmp_path) as processes, jobs.app.using(processes.client()):
        processes.serve()
        for steps in (10, 1000, 10_000):
            before = measure_cpu(processes)
            assert jobs.count.submit(steps).result() == sum(range(steps))
            costs[steps] = measure_cpu(processes) - before
    print(f"CPU seconds by steps: {costs}")
    assert costs[10_000] <= 12 * costs[1000]


@release
@pytest.mark.alone  # Other load can double the CPU time of the same work.
@pytest.mark.timeout(3600)
def test_entity_has_constant_cost(tmp_path):
    signals = 100_000

    def count_rows(table):
        return database.execute(f"SELECT count(*) FROM {table}").get

    costs = []
    with plant(tmp_path) as processes, jobs.app.using(processes.client()):
        processes.serve()
        run = jobs.entity.submit()  # The server listens before it creates the database, so wait for a reply.
        database = apsw.Connection(str(processes.data_dir / "blixard.db"), flags=apsw.SQLITE_OPEN_READONLY)
        database.set_busy_timeout(10_000)
        for tenth in range(10):
            before = measure_cpu(processes)
            for number in range(tenth * signals // 10, (tenth + 1) * signals // 10):
                run.signal("event", number, key=f"key-{number}")
                if number % 1000 == 999:
                    until(lambda: not count_rows("job_signals WHERE job = 1 AND name > ''"), "the entity has caught up")
            costs.append(measure_cpu(processes) - before)
            rows = {table: count_rows(table) for table in ("steps", "journal", "job_signals", "attempts")}
            print(f"{costs[-1]:.1f} CPU seconds, {rows}", flush=True)
            assert sum(rows.values()) < 12_500
        database.close()
        run.signal("close")
        assert run.result(timeout=PATIENCE) == functools.reduce(jobs.fold, range(signals), 0)
    assert costs[-1] <= 1.2 * costs[0]
