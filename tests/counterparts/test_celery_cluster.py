"""Celery's own worker, its remote control and Flower on three nodes, of which one is lost."""

import contextlib
import signal

import httpx
import pytest

from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.counterparts.celery_rig import open_celery_project
from tests.support.fleet import clustered_fleet
from tests.support.processes import answers
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.timeout(400)
release = pytest.mark.release


@contextlib.contextmanager
def open_cluster(tmp_path_factory):
    """Yield the cluster's fleet and a project, whose programs try a follower first and the leader second."""
    with clustered_fleet(tmp_path_factory.mktemp("nodes")) as fleet:
        leader = fleet.run(fleet.cluster.find_leader())
        first, last = (node for node in fleet.cluster.nodes if node is not leader)
        fleet.nodes = {"follower": first, "leader": leader}
        token = fleet.client.create_token(CreateTokenRequest(name="shop", scopes=(Scope.ADMIN,)))
        with open_celery_project(tmp_path_factory, server=f"{first.url},{leader.url},{last.url}") as project:
            project.environment["BLIXARD_TOKEN"] = token.secret
            project.environment["BLIXARD_SERVER__CA_FILE"] = str(leader.address.ca_file)
            yield fleet, project


def check_worker(project, flower):
    """Check that the worker answers commands and runs a task, and that Flower learns of both."""
    until(lambda: project.evaluate("app.control.ping(['own@shop'], timeout=5)") == [{"own@shop": {"ok": "pong"}}])

    def has_seen_a_task():
        # Events that are sent during an election, or before Flower has enabled them, are dropped.
        task = project.evaluate("add.delay(1, 2)")
        assert project.get(task) == 3
        sent.add(task)
        return sent & flower.get("/api/tasks", params={"state": "SUCCESS"}).json().keys()

    sent = set()
    until(has_seen_a_task)
    until(lambda: "shop.add" in flower.get("/api/workers", params={"refresh": 1}).text)


@pytest.mark.parametrize(
    ("lost", "number", "pool"),
    [
        pytest.param("leader", signal.SIGKILL, "prefork", id="leader"),
        pytest.param("leader", signal.SIGSTOP, "prefork", id="frozen leader", marks=release),
        pytest.param("follower", signal.SIGKILL, "eventlet", id="follower", marks=release),
        pytest.param("follower", signal.SIGSTOP, "gevent", id="frozen follower", marks=release),
    ],
)
def test_lost_node(tmp_path_factory, lost, number, pool):
    with open_cluster(tmp_path_factory) as (fleet, project):
        project.environment["FLOWER_UNAUTHENTICATED_API"] = "true"
        project.start("celery", "-A", "shop", "flower", "--address=127.0.0.1", f"--port={project.port}")
        worker = project.start_worker("-c2", f"--pool={pool}", "-E", "-nown@shop", "--without-mingle")
        until(lambda: answers(project.port))
        with httpx.Client(base_url=f"http://127.0.0.1:{project.port}", timeout=PATIENCE, trust_env=False) as flower:
            check_worker(project, flower)
            running = project.evaluate("block.delay('running')")
            until(lambda: "running" in project.events)

            fleet.nodes[lost].send(number)
            check_worker(project, flower)
            (project.home / "running").touch()
            assert project.get(running) == 1

            def is_shutting_down():
                flower.post("/api/worker/shutdown/own@shop")  # Another election could drop it.
                return "worker_shutdown" in project.events

            until(is_shutting_down)
            assert worker.wait(PATIENCE) == 0
