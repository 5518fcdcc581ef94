"""`blixard job` and the dashboard stay short for a run with many steps and suspensions."""

import base64
import json
import subprocess
import sys
import time

import pytest

from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from tests.dashboard.site import Worker
from tests.dashboard.workflow_runs import Run
from tests.support import own_user

pytestmark = pytest.mark.integration

STEPS = 1_020
SUSPENSIONS = 40


@pytest.fixture(scope="module")
def worker(site):
    worker = Worker(site)
    worker.register(labels=WORKER_FEATURE_LABELS)
    return worker


@pytest.fixture(scope="module")
def run(site, worker):
    run = Run(site, worker)
    worker.end(run.ref, kind="failed", error={"type": "EarlyError", "message": "first attempt"})
    site.ask("POST", f"/jobs/{run.id}/retry")
    run.resume()
    for _ in range(SUSPENSIONS):
        run.call("workflow_suspend", {"wake_at": time.time_ns() // 1_000})
        worker.end(run.ref, kind="suspended")
        run.resume()
    run.call("wait", {"position": 0, "name": "approval"})
    for position in range(1, STEPS):
        step = {"position": position, "name": f"tool-{position}", "started_at": time.time_ns() // 1_000, "value": 0}
        run.call("step_done", step)
    return run.id


def show_command(site, job_id, *options):
    command = [sys.executable, "-m", "blixard", "--server", site.url, "job", job_id, *options]
    return subprocess.check_output(command, text=True)


def show_page(site, job_id):
    return own_user.get(f"{site.url}/ui/jobs/{job_id}").raise_for_status().text


@pytest.mark.parametrize("show", [show_command, show_page])
def test_routine_rows_are_collapsed(site, run, show):
    text = show(site, run)
    assert "31 more attempts (31 suspended)" in text
    assert f"{STEPS - 11:,} more steps" in text
    assert text.count("tool-") == 10
    for kept in ("EarlyError", "approval", f"tool-{STEPS - 1}", "--all"):
        assert kept in text


def test_all_lists_every_row(site, run):
    text = show_command(site, run, "--all")
    assert text.count("tool-") == STEPS - 1
    assert text.count("suspended on") == SUSPENSIONS
    steps = json.loads(show_command(site, run, "--all", "--json"))["steps"]
    assert [step["position"] for step in steps] == list(range(STEPS))


def test_details_have_the_open_and_latest_steps(site, run):
    detail = site.ask("GET", f"/jobs/{run}")
    assert [step["position"] for step in detail["steps"]] == [0, *range(STEPS - 999, STEPS)]
    assert detail["omitted_steps"] == STEPS - 1_000


@pytest.mark.parametrize("show", [show_command, show_page])
def test_a_binary_result_shows_its_size(site, worker, show):
    payload = {"kind": "function", "function": "shop:load", "encoding": "pickle"}
    (job_id,) = site.submit("load", payload=payload, jobs=[{"arguments": "AAAA"}])
    (ref,) = worker.claim(1)
    worker.end(ref, kind="completed", result=base64.b64encode(bytes(100)).decode())
    assert "pickle, 100 B" in show(site, job_id)
