"""Celery's own worker through restarts of the server and bulk operations. The tests count every body and errback."""

import contextlib
import itertools
import signal
import subprocess
import time
from collections import Counter

import pytest

import blixard
from tests.counterparts.celery_rig import POOLS, QUICK, open_celery_project
from tests.release import cells
from tests.seeds import seeded
from tests.waiting import PATIENCE, until

OUTAGE_SECONDS = 57


class Incident:
    """Sends canvases and disturbs them. ``expected`` says how often each body and errback must run in the end."""

    def __init__(self, project, chance):
        self.project = project
        self.chance = chance
        self.expected = Counter()
        self.gate = ""
        self._numbers = itertools.count()

    def sign(self, task=None, runs=1):
        """Return the signature of a task with an event of its own. Most tasks wait for the round's gate."""
        task = task or self.chance.choice(["block", "block_late"])
        event = f"counted {task} {next(self._numbers)} of {self.gate}"
        self.expected[event] = runs
        return f"{task}.si({event!r}, {self.gate!r})" if task.startswith("block") else f"{task}.si({event!r})"

    def send_chain(self, *tasks, errbacks=0):
        canvas = f"celery.chain({', '.join(tasks)}).on_error({self.sign('record', errbacks)})"
        self.project.evaluate(f"{canvas}.delay()")

    def send_chord(self, *header, errbacks=0):
        body = f"{self.sign(runs=1 - errbacks)}.on_error({self.sign('record', errbacks)})"
        self.project.evaluate(f"chord([{', '.join(header)}])({body})")

    def run_round(self, disturbances):
        """Disturb running, prefetched and waiting tasks, and then those that are under way."""
        self.gate = f"gate {next(self._numbers)}"
        for _ in range(3):
            self.send_chain(self.sign(), self.sign(), self.sign())
            self.send_chord(*(self.sign() for _ in range(self.chance.randint(2, 4))))
        self.send_chord(self.sign(), "add.si(1, None)", errbacks=1)
        until(lambda: any(event.endswith(self.gate) for event in self.project.events))
        for disturb in disturbances:
            print(self.gate, disturb.__name__)
            disturb()
        self.open_gate()

    def open_gate(self):
        (self.project.home / self.gate).touch()

    def restart(self):
        self.project.stop_server(self.chance.choice([signal.SIGKILL, signal.SIGTERM]))
        self.open_gate()
        self.project.start_server()

    def pause(self):
        functions = self.project.client.functions
        name = self.chance.choice(["block", "block_late"])
        self.send_chain(self.sign(name), self.sign())
        functions.pause(name)
        self.project.apply("move", "news", name=name)
        functions.resume(name)

    def move(self):
        self.send_chain(f"{self.sign('retry_once', runs=2)}.set(queue='parked')", self.sign())
        self.project.apply("move", "parked", queue="celery")
        assert self.project.apply("move", "celery", queue="parked").changed

    def cancel_and_undo(self):
        self.send_chain(f"{self.sign()}.set(queue='undone')", self.sign())
        assert self.project.apply("cancel", queue="undone").changed == 1
        assert self.project.apply("retry", states=("cancelled",)).changed == 1
        assert self.project.apply("move", "celery", queue="undone").changed == 1

    def revoke(self):
        task = f"revoked-{next(self._numbers)}"
        self.send_chain(f"{self.sign(runs=0)}.set(task_id={task!r}, countdown=600)", self.sign(runs=0))
        self.project.evaluate(f"app.control.revoke({task!r})")

    def fail_and_retry(self):
        self.send_chain(self.sign("fail_once", runs=2), self.sign(), errbacks=1)
        self.project.apply("retry", name="shop.fail_once")

    def delete(self):
        self.project.apply("delete", states=("completed",), contains="counted")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", cells(range(6), ci=[0]))
def test_incident(tmp_path_factory, seed):
    chance = seeded(seed)
    with open_celery_project(tmp_path_factory) as project:
        if seed % 2:
            project.environment["CELERY_RESULT_BACKEND"] = project.start_redis()
        workers = [project.start_worker("-c2", "--max-tasks-per-child=10", "-nfirst@shop", *QUICK)]
        if seed:
            workers.append(project.start_worker("-c2", f"--pool={POOLS[seed - 1]}", "-nsecond@shop", "-E"))
        incident = Incident(project, chance)
        disturbances = [incident.restart, incident.pause, incident.move, incident.cancel_and_undo]
        disturbances += [incident.revoke, incident.fail_and_retry, incident.delete]
        for number in range(4 if seed else 2):
            if number % 2:  # The tasks do not wait, so a restart finds them in any phase.
                incident.run_round([incident.open_gate, incident.restart, *chance.sample(disturbances[1:], 6)])
            else:
                incident.run_round(chance.sample(disturbances, len(disturbances)))
        project.wait_until_idle()
        project.apply("retry", name="shop.fail_once")
        assert project.apply("retry", states=("cancelled",)).changed == 0
        project.wait_until_idle()
        assert Counter(event for event in project.events if event.startswith("counted")) == +incident.expected
        assert {job.name for job in project.client.jobs(blixard.JobFilter(states=("failed",))).jobs} == {"shop.add"}
        assert [worker.poll() for worker in workers] == [None] * len(workers)


TIMED_POOLS = [
    pytest.param("prefork", "celery_oldest", marks=pytest.mark.release),
    pytest.param("gevent", "celery_stack", marks=pytest.mark.release),
]


@pytest.mark.parametrize(("pool", "packages"), [("prefork", "celery_stack"), *TIMED_POOLS])
def test_outage_does_not_use_up_time_limits(tmp_path_factory, pool, packages):
    with open_celery_project(tmp_path_factory, packages=packages) as project:
        project.start_worker("-c3", f"--pool={pool}", *QUICK)
        for name, limits in (("hard", "time_limit=6"), ("soft", "soft_time_limit=6, time_limit=6.5")):
            project.evaluate(f"(block.si({name!r}, 'down').set({limits}) | record.si('tail')).delay()")
        project.evaluate("block.si('hung', 'never').set(time_limit=7).delay()")
        until(lambda: {"hard", "soft", "hung"} <= set(project.events))
        project.stop_server()
        (project.home / "down").touch()
        until(lambda: "Hard time limit (7s) exceeded" in project.log)
        project.start_server()
        project.wait_until_idle()
        assert project.events.count("tail") == 2
        assert len(project.client.jobs(blixard.JobFilter(states=("failed",))).jobs) == 1


@pytest.mark.release
@pytest.mark.parametrize("packages", ["celery_stack", "celery_oldest"])
def test_stopping_worker_extends_time_limits(tmp_path_factory, packages):
    with open_celery_project(tmp_path_factory, packages=packages) as project:
        worker = project.start_worker("-c1", *QUICK)
        project.evaluate("(block.si('head', 'down').set(task_id='head', time_limit=6) | record.si('tail')).delay()")
        until(lambda: "head" in project.events)
        project.stop_server()
        (project.home / "down").touch()
        worker.terminate()
        time.sleep(7)  # The outage must outlast the limit.
        project.start_server()
        assert worker.wait(PATIENCE) == 0
        assert project.client.job("head").state == "completed"


@pytest.mark.release
@pytest.mark.parametrize(("pool", "packages"), [("prefork", "celery_stack"), *TIMED_POOLS])
def test_errbacks_survive_outage_and_shutdown(tmp_path_factory, pool, packages):
    with open_celery_project(tmp_path_factory, packages=packages) as project:
        worker = project.start_worker("-c2", f"--pool={pool}", *QUICK)
        tasks = {"hung": "block.si('hung', 'never').set(time_limit=5)"}
        expected = {"hung": 1}
        if pool == "prefork":
            expected = {"hung": 2, "crashed": 1}  # Celery calls errbacks in both ``on_failure`` and ``on_timeout``.
            script = "echo crashed >> events; until [ -e down ]; do sleep 0.1; done; kill -9 $PPID"
            tasks["crashed"] = f"run_shell.si({script!r})"
        for name, task in tasks.items():
            project.evaluate(f"{task}.on_error(record.si('errback {name}')).delay()")
        until(lambda: set(tasks) <= set(project.events))
        project.stop_server()
        (project.home / "down").touch()
        until(lambda: project.log.count("will be sent when the server is available") == sum(expected.values()))
        worker.terminate()
        until(lambda: "SIGQUIT ends the wait" in project.log)
        project.start_server()
        assert worker.wait(PATIENCE) == 0
        project.start_worker("-c1", *QUICK)
        project.wait_until_idle()
        assert {name: project.events.count(f"errback {name}") for name in tasks} == expected


def occupy_pool(project, pool):
    """Start a worker whose tasks end in an outage, outlast it, or are due to start in it. Return their events."""
    signatures = {
        "head": "block_late.si('{0} head', 'down').set(queue='{0}') | record.si('{0} tail')",
        "late": "block_late.si('{0} late', 'up')",
        "early": "block.si('{0} early', 'up')",
        "short": "block.si('{0} short', 'down')",
    }
    if pool == "prefork":
        signatures["threaded"] = "send_from_thread.si('{0} threaded', 'down')"
    elif pool == "solo":
        signatures = {"head": signatures["head"]}
    project.start_worker(f"-c{len(signatures)}", f"--pool={pool}", f"-Q{pool},celery", f"-n{pool}@shop", "-E")
    for signature in signatures.values():
        project.evaluate(
            f"({signature.format(pool)}).on_error(record.si('{pool} errback')).set(queue={pool!r}).delay()"
        )
    events = [f"{pool} {name}" for name in signatures]
    until(lambda: set(events) <= set(project.events))
    waiting = project.evaluate(f"record.s('{pool} limited').apply_async(queue={pool!r}, time_limit=30)")
    until(lambda: project.client.job(waiting).state == "claimed")
    return [*events, f"{pool} tail", f"{pool} limited"]


@pytest.mark.release
@pytest.mark.timeout(600)
def test_outage_of_a_minute(tmp_path_factory):
    with open_celery_project(tmp_path_factory) as project:
        expected = Counter(["prefork threaded successor"])
        for pool in POOLS:
            expected.update(occupy_pool(project, pool))
        project.stop_server()
        (project.home / "down").touch()
        time.sleep(OUTAGE_SECONDS)  # The length of the outage is the subject.
        project.start_server()
        (project.home / "up").touch()
        project.wait_until_idle()
        assert Counter(event for event in project.events if event.startswith(POOLS)) == expected
        assert not project.client.jobs(blixard.JobFilter(states=("failed",))).jobs


@contextlib.contextmanager
def open_stopping_worker(tmp_path_factory):
    """Yield a project whose server is down, and a worker that waits to report the task ``unreported``."""
    with open_celery_project(tmp_path_factory) as project:
        project.environment["CELERY_RESULT_BACKEND"] = "disabled"
        worker = project.start_worker("-c1", *QUICK)
        project.evaluate("block.apply_async(['running'], task_id='unreported')")
        until(lambda: "running" in project.events)
        project.stop_server()
        (project.home / "running").touch()
        worker.terminate()
        until(lambda: "(SIGQUIT ends the wait): unreported" in project.log)
        yield project, worker


def test_stopping_worker_waits_for_the_server(tmp_path_factory):
    with open_stopping_worker(tmp_path_factory) as (project, worker):
        project.start_server()
        assert worker.wait(PATIENCE) == 0
        assert project.client.job("unreported").state == "completed"
        assert "did not store" not in project.log


@pytest.mark.release
def test_cold_shutdown_names_lost_outcomes(tmp_path_factory):
    with open_stopping_worker(tmp_path_factory) as (project, worker):
        with pytest.raises(subprocess.TimeoutExpired):
            worker.wait(15)
        worker.send_signal(signal.SIGQUIT)
        worker.wait(PATIENCE)
        assert "may fail or run again: unreported" in project.log
