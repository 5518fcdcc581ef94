"""Pauses and retries by filter from the command line, with a real server and worker."""

import json

import pytest

from tests.integration.serve_rig import running
from tests.support.shell import run

CODE = """
import blixard

app = blixard.App("shop")

@app.job(name="billing.charge")
def charge():
    return 1

@app.job(retries=0)
def order():
    blixard.current_job().submit(charge)
    raise ValueError
"""


@pytest.fixture(scope="module")
def blixard(tmp_path_factory):
    home = tmp_path_factory.mktemp("incident")
    (home / "work.py").write_text(CODE)

    def call(command, code=0):
        done = run(home, *command.split())
        assert done.returncode == code, done.stderr
        return done

    with running(home / "data", worker=True):
        yield call


def test_a_pause_holds_a_child_that_its_parent_keeps(blixard):
    for name in ("billing.charge", "urgent"):
        blixard(f"submit --delay 1h --name {name} work.py:charge")
    assert "does not hold its jobs named urgent" in blixard("function pause billing.charge").stderr
    blixard("run --id order --name shop.order work.py:order", code=1)
    child = json.loads(blixard("why last --json").stdout)
    assert child["reasons"][0]["code"] == "function_paused"
    blixard("function resume billing.charge")
    blixard(f"wait {child['id']}")
    assert "blixard prune order --children" in blixard(f"prune {child['id']}", code=1).stderr


@pytest.mark.parametrize(
    "flag", ["--new-code", *(pytest.param(f, marks=pytest.mark.release) for f in ("--pipeline", "-y"))]
)
def test_a_gradual_undo_skips_replaced_jobs(blixard, flag):
    name = flag.strip("-")
    blixard(f"queue set {name} --concurrency 1")
    blixard(f"queue pause {name}")
    for _ in range(2):
        blixard(f"submit --queue {name} --unique-key {name} --unique-policy replace work.py:charge")
    blixard(f"cancel --queue {name}")
    notes = blixard(f"retry --queue {name} --state cancelled --spread 6d {flag}").stderr
    assert "skipped 1 job replaced" in notes
    assert "is paused, but the period starts now" in notes
    assert "not due yet" in blixard("why last").stdout
    assert "would change 1 job:" in blixard(f"cancel --queue {name} --dry-run").stdout


def test_a_retry_skips_or_refuses_a_job_whose_key_is_held(blixard):
    for job_id, key in (("free", "other"), ("late", "report"), ("holder", "report")):
        blixard(f"submit --id {job_id} --queue keys --unique-key {key} --delay 1h work.py:charge")
        if job_id != "holder":
            blixard(f"cancel {job_id}")
    blixard("submit --id follower --queue keys --after free --unique-key report work.py:charge")
    assert "job holder holds its unique key" in blixard("retry late", code=2).stderr
    notes = blixard("retry --queue keys --state cancelled --pipeline").stderr
    assert "job follower cannot be retried: job holder holds" in notes
    assert "skipped 1 job with a unique key that another job holds" in notes
