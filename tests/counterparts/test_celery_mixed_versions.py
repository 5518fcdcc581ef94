"""Senders and workers of the previous release beside those of this one."""

import sys

import pytest

from tests.counterparts.celery_rig import QUICK, open_celery_project
from tests.ports import hold_ports
from tests.support import previous_release
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.release
RELEASES = {"old": previous_release.python, "new": lambda: sys.executable}


@pytest.fixture(params=["old", "new"], ids=["old server", "new server"])
def project(request, tmp_path_factory):
    with hold_ports() as port, open_celery_project(tmp_path_factory, server=f"http://127.0.0.1:{port}") as project:
        project.environment["WITHOUT_OUTBOX"] = "1"  # The previous release's environment lacks django-tasks.
        project.switch(RELEASES[request.param]())
        project.start_server()
        yield project


@pytest.mark.parametrize(("sender", "worker"), [("old", "new"), ("new", "old")])
def test_waiting_tasks_run(project, sender, worker):
    project.switch(RELEASES[sender]())
    calls = {
        "(add.s(1, 2) | group(add.s(1), add.s(2)) | total.s())().id": 9,
        "flaky.delay()": 2,
        "add.apply_async((1, 2), countdown=1)": 3,
        "reject_once.delay()": True,
        "crash_requeued.delay('crashed')": "survived",
        "record.apply_async(['never'], task_id='revoked')": "TaskRevokedError",
    }
    tasks = {call: project.evaluate(call) for call in calls}
    project.evaluate("app.control.revoke('revoked')")
    project.switch(RELEASES[worker]())
    project.start_worker("-c2", *QUICK)
    assert {call: project.get(task) for call, task in tasks.items()} == calls
    assert "never" not in project.events


@pytest.mark.parametrize("sender", ["old", "new"])
def test_workers_share_a_queue_and_are_controlled(project, sender):
    running = {}
    workers = []
    for name, python in RELEASES.items():
        project.switch(python())
        workers.append(project.start_worker("-c1", "--prefetch-multiplier=1", f"-n{name}@shop", *QUICK))
        running[f"{name}@shop"] = project.evaluate(f"block_late.delay({name!r})")
        until(lambda name=name: name in project.events)
    project.switch(RELEASES[sender]())

    def list_active():
        replies = project.evaluate("app.control.inspect(limit=2, timeout=60).active()")
        return {name: task["id"] for name, tasks in replies.items() for task in tasks}

    until(lambda: list_active() == running)
    project.evaluate(f"app.control.revoke({list(running.values())}, terminate=True)")
    assert [project.get(task) for task in running.values()] == ["TaskRevokedError"] * 2
    assert project.evaluate("get(chord(add.s(n, n) for n in range(20))(total.s()))") == 380
    for worker in workers:
        worker.terminate()
    assert [worker.wait(PATIENCE) for worker in workers] == [0, 0]
