"""`blixard serve` and `blixard worker` as a person starts and stops them."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from tests.release import cells
from tests.support import own_user
from tests.support.terminal import LOOP, SCRIPT, Terminal, finish, read_line, serve
from tests.waiting import PATIENCE, until


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path)
    terminal.write("script.py", SCRIPT)
    yield terminal
    terminal.close()


@pytest.mark.parametrize("number", cells([signal.SIGTERM, signal.SIGINT], ci=[signal.SIGINT]))
def test_a_server_runs_jobs_and_stops_cleanly(terminal: Terminal, number: signal.Signals) -> None:
    process, url = serve(terminal)
    done = terminal.run("--server", url, "run", "--isolation", "minimal", "script.py", "--", "4")
    assert (done.code, done.out) == (4, "out 4\n")
    # Without --server the data directory leads to its server.
    here = terminal.run("run", "--isolation", "minimal", "script.py", "--", "5")
    assert (here.code, here.out) == (5, "out 5\n")
    assert len(json.loads(terminal.run("--server", url, "jobs", "--json").out)) == 2
    process.send_signal(number)
    ended = finish(process)
    assert ended.code == 0
    assert "stopping: running jobs will finish or be requeued" in ended.err


@pytest.fixture(params=["full disk", "reader that has gone"])
def unwritable(request: pytest.FixtureRequest) -> Iterator[int]:
    if request.param == "full disk":
        descriptor = os.open("/dev/full", os.O_WRONLY)
    else:
        reader, descriptor = os.pipe()
        os.close(reader)
    yield descriptor
    os.close(descriptor)


def test_a_server_works_on_when_its_log_cannot_be_written(terminal: Terminal, unwritable: int, port: int) -> None:
    terminal.environment["BLIXARD_WORKER__TYPES"] = "process"
    process = terminal.start("serve", "--port", str(port), out=unwritable, err=unwritable)
    with own_user.client(base_url=f"http://127.0.0.1:{port}/api/v1") as client:

        def workers() -> list[dict[str, object]]:
            try:
                return [item for item in client.get("/workers").json() if item["state"] == "online"]
            except httpx.TransportError:
                return []

        until(lambda: len(workers()) == 1, "the worker is online")
        (worker,) = psutil.Process(process.pid).children()
        worker.kill()  # the server tells of it in its log
        worker.wait(PATIENCE)
        done = terminal.run("run", "--isolation", "minimal", "script.py", "--", "4")
        assert (done.code, done.out) == (4, "out 4\n")
    process.terminate()
    assert process.wait(PATIENCE) == 0


def test_a_second_server_is_refused_by_directory_and_by_port(terminal: Terminal, tmp_path: Path) -> None:
    _, url = serve(terminal, "--no-worker")
    same_directory = terminal.run("serve", "--port", "0")
    assert (same_directory.code, same_directory.out) == (2, "")
    assert "another server is using" in same_directory.err
    other = terminal.run("--data-dir", str(tmp_path / "other"), "serve", "--port", url.rpartition(":")[2])
    assert (other.code, other.out) == (2, "")
    assert url.rpartition(":")[2] in other.err
    assert "Traceback" not in same_directory.err + other.err


def test_a_worker_works_for_a_server_that_has_none(terminal: Terminal) -> None:
    _, url = serve(terminal, "--no-worker")
    submitted = terminal.run("--server", url, "submit", "--isolation", "minimal", "script.py", "--", "0")
    assert "no worker is online" in submitted.err
    job_id = submitted.out.strip()
    assert "worker" in terminal.run("--server", url, "why", job_id).out
    following = terminal.start("--server", url, "logs", "-f", job_id)
    worker = terminal.start("worker", "--server", url, "--type", "process", "--slots", "2")
    assert finish(following).out == "out 0\n"
    workers = json.loads(terminal.run("--server", url, "workers", "--json").out)
    assert [(item["state"], item["offer"]["slots"]) for item in workers] == [("online", 2)]
    late = terminal.run("--server", url, "submit", "--delay", "1h", "script.py")
    assert late.err.startswith("pending: it is not due yet: ")
    assert httpx.get(f"{url}/api/v1/stats").status_code == 401
    worker.send_signal(signal.SIGTERM)
    assert finish(worker).code == 0


def test_a_server_others_can_reach_needs_a_token_first(terminal: Terminal) -> None:
    refused = terminal.run("serve", "--port", "0", "--host", "0.0.0.0")
    assert (refused.code, refused.out) == (2, "")
    assert "blixard token create" in refused.err
    token = terminal.run("token", "create", "me", "--scope", "admin").out.strip()
    process, url = serve(terminal, "--no-worker")
    terminal.environment["BLIXARD_TOKEN"] = token
    assert terminal.run("--server", url, "jobs", "--json").out == "[]\n"
    terminal.environment["BLIXARD_TOKEN"] = "blx_wrong"
    wrong = terminal.run("--server", url, "jobs", "--json")
    assert (wrong.code, wrong.out) == (2, "")
    process.terminate()
    process.wait(timeout=PATIENCE)


def test_a_run_that_loses_its_server_names_the_job(terminal: Terminal) -> None:
    terminal.environment["BLIXARD_SERVER__PATIENCE"] = "1s"
    terminal.write("loop.py", LOOP)
    process, url = serve(terminal)
    running = terminal.start("--server", url, "run", "--isolation", "minimal", "loop.py")
    assert read_line(running) == "started\n"
    (job,) = terminal.jobs()
    process.kill()
    done = finish(running)
    assert done.code == 125
    assert f"{job['id']} is stored and will continue" in done.err
    assert "Traceback" not in done.err


KNOT = """
import blixard

app = blixard.App("knot", server="{url}")


@app.job(isolation="minimal", timeout=60)
def child() -> str:
    return "untied"


@app.job(isolation="minimal", timeout=60)
def parent() -> str:
    return child.submit().result()
"""


def test_why_names_jobs_that_wait_for_each_others_slots(terminal: Terminal) -> None:
    terminal.environment["BLIXARD_WORKER__SLOTS"] = "1"
    _, url = serve(terminal)
    terminal.write("knot.py", KNOT.format(url=url))
    parent = terminal.run("submit", "--isolation", "minimal", "knot.py:parent").out.strip()

    def why(job: str) -> dict[str, object]:
        told: dict[str, object] = json.loads(terminal.run("why", "--json", job).out)
        return told

    until(lambda: "awaits_job" in str(why(parent)), "the parent waits for its child")
    (child,) = [str(job["id"]) for job in terminal.jobs() if job["id"] != parent]
    assert why(parent)["reasons"][0]["text"] == f"it is waiting for job {child} while holding its slot"
    told = str(why(child)["summary"])
    assert told == f"all slots are held by jobs that are waiting for other jobs: {parent} for {child}"
    terminal.environment["BLIXARD_WORKER__SLOTS"] = "2"
    terminal.start("worker", "--server", url)
    assert terminal.run("wait", parent).code == 0
