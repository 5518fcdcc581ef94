"""Options of commands reach a real server and have their documented effect."""

import hashlib
import hmac
import json
import shlex

import httpx
import pytest

from tests.integration.serve_rig import running
from tests.ports import refusing_port
from tests.support.shell import run
from tests.waiting import PATIENCE, until

CODE = """
from pathlib import Path
import blixard

def measure(text):
    return len(text)

def fail(text):
    raise PermissionError(text)

def save_and_fail():
    Path("out/weights").write_text("12345")
    blixard.current_job().checkpoint()
    raise ConnectionError

app = blixard.App("work")

class Busy(Exception): ...

@app.job(retry=blixard.RetryPolicy(retries=2, delay=0), retry_on=Busy, env={"MODE": "declared"})
def flaky(line=None):
    import os
    if blixard.current_job().attempt == 1:
        raise Busy
    return os.environ["MODE"]

@app.job(unique_key="invoices", delay=3600, isolation="maximum")
def invoices(event=None): ...
"""


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("options")
    (home / "work.py").write_text(CODE)
    with running(home / "data", worker=True, others={"webhooks": {"allow_private": True}}):
        yield home


@pytest.fixture
def blixard(home):
    def call(command, code=0):
        done = run(home, *shlex.split(command))
        assert done.returncode == code, done.stderr
        return done.stdout

    return call


@pytest.fixture
def ask(blixard):
    return lambda command: json.loads(blixard(f"{command} --json"))


def parse_lines(text):
    return [json.loads(line) for line in text.splitlines()]


def list_ids(rows):
    return sorted(row["id"] for row in rows)


def test_schedule_policies(blixard, ask):
    blixard("schedule add nightly --cron '0 3 * * *' --timezone Europe/Berlin --overlap skip -- true")
    shown = ask("schedule show nightly")
    assert (shown["timing"]["timezone"], shown["overlap"]) == ("Europe/Berlin", "skip")
    blixard("schedule pause nightly")
    assert "active" in blixard("schedule resume nightly")
    period = "--since 2026-01-01T00:00:00Z --until 2026-01-03T00:00:00Z"
    assert blixard(f"schedule backfill nightly {period} --dry-run").count("sch_") == 2
    assert ask("jobs --schedule nightly") == []


def test_declared_options_apply(home, blixard, ask):
    (home / "one").write_text("a\n")
    assert "declared" in blixard("--quiet run --isolation minimal work.py:flaky")
    assert blixard("map --isolation minimal --env MODE=flag work.py:flaky one") == 'a\t"flag"\n'
    job = blixard("submit work.py:invoices").strip()
    assert blixard("submit work.py:invoices").strip() == job
    assert (ask(f"job {job}")["isolation"], ask(f"job {job}")["state"]) == ("maximum", "pending")
    blixard("schedule add flaky --every 1h --paused work.py:flaky")
    assert ask("schedule show flaky")["spec"]["retry"]["retry_on"] == ["Busy"]
    blixard(f"cancel {job}")


@pytest.mark.parametrize(
    "command",
    [
        "schedule add refused --every 1h --timezone Europe/Berlin -- true",
        "schedule add refused --every 1h --max-missed 5 -- true",
        "schedule add refused --every 1h work.py:measure",
        "schedule add refused --every 1h work.py:invoices",
        "trigger add refused --from github work.py:invoices",
        "retry --json last",
        "cancel --json last",
    ],
)
def test_an_option_that_cannot_apply_is_refused(blixard, command):
    assert blixard(f"--quiet {command}", code=2) == ""


def test_paused_is_refused_for_an_active_schedule(blixard):
    for _ in range(2):
        blixard("schedule add weekly --every 7d --paused -- true")
    blixard("schedule resume weekly")
    blixard("--quiet schedule add weekly --every 7d --paused -- true", code=2)


def test_a_resume_keeps_the_options_of_the_existing_jobs(home, blixard):
    (home / "failing").write_text("a\n")
    for name in ("first", "second"):
        blixard(f"run --isolation minimal --id {name} -- true")
    command = "--quiet map --resume --isolation minimal --name resumed work.py:flaky failing --retries 0"
    for code in (1, 0):  # The function fails in its first attempt.
        blixard(f"{command} --priority 1 --delay 10ms --after first", code=code)
    blixard(f"{command} --tag other --priority 1", code=1)
    for option in ("--priority 2", "--delay 1h", "--at 2100-01-01T00:00Z", "--after second"):
        blixard(f"{command} --tag other {option}", code=2)


def test_map_splits_its_list_at_nul(home, blixard):
    (home / "list").write_text("one\0two\nlines\0")
    lines = parse_lines(blixard("map --isolation minimal --null --keep-order --json work.py:measure list"))
    assert [(line["input"], line["result"]) for line in lines] == [("one", 3), ("two\nlines", 9)]


def test_a_problem_selects_its_jobs_and_can_be_ignored(blixard, ask):
    blixard("run --isolation minimal --id locked work.py:fail '\"locked\"'", code=1)
    blixard("run --isolation minimal --id other -- false", code=1)
    search = "problems --search PermissionError"
    (problem,) = until(lambda: ask(search), "the maintenance groups the failure")
    assert list_ids(ask(f"jobs --problem {problem['id']}")) == ["locked"]
    assert list_ids(ask("jobs --error PermissionError")) == ["locked"]
    blixard(f"problems ignore {problem['id']} --for 1d")
    assert (ask(search), list_ids(ask(f"{search} --ignored"))) == ([], [problem["id"]])
    blixard(f"problems ignore {problem['id']} --for 0")
    assert list_ids(ask(search)) == [problem["id"]]


def test_filters_by_key_and_event_type(blixard, ask):
    for tenant in ("acme", "globex"):
        blixard(f"submit --name mail --id {tenant} --fair-share {tenant} --delay 1h -- true")
    blixard("move --name mail --key acme --to slow")
    assert list_ids(ask("jobs --queue slow")) == ["acme"]
    blixard("cancel --name mail")
    assert [event["type"] for event in parse_lines(blixard("events --job acme --type cancelled --json"))] == [
        "cancelled"
    ]
    blixard("prune --key acme")
    assert list_ids(ask("jobs --name mail")) == ["globex"]


def test_a_job_shows_its_checkpoint(blixard, ask):
    blixard("run --isolation minimal --id saved work.py:save_and_fail", code=1)
    checkpoint = ask("job saved")["checkpoint"]
    assert (checkpoint["files"], checkpoint["size"]) == (1, 5)
    assert "in 1 file, saved " in blixard("job saved")


def test_webhook_deliveries(blixard, ask):
    with refusing_port() as port:
        blixard(f"webhook add http://127.0.0.1:{port}/hook --name down --events cancelled")
        blixard("submit --id unwanted --delay 1h -- true")
        blixard("cancel unwanted")
        delivery, *_ = until(lambda: ask("webhook deliveries down"), "the first delivery has failed")
        assert delivery["status"] is None
        assert delivery["error"] in blixard("webhook deliveries down")
        blixard("webhook remove down")


def test_a_rotation_can_revoke_the_old_secret_immediately(blixard, ask):
    def deliver(secret):
        signature = hmac.new(secret.encode(), b"{}", hashlib.sha256).hexdigest()
        headers = {"X-GitHub-Event": "push", "X-GitHub-Delivery": "1", "X-Hub-Signature-256": f"sha256={signature}"}
        return httpx.post(added["address"], json={}, headers=headers, trust_env=False, timeout=PATIENCE).is_success

    printed = blixard("trigger add push --from github --isolation minimal -- true")
    added = dict(line.split("\t") for line in printed.splitlines())
    second = ask("trigger rotate push")["secret"]
    assert deliver(added["secret"])
    third = ask("trigger rotate push --now")["secret"]
    assert (deliver(second), deliver(third)) == (False, True)


@pytest.mark.sandboxed
def test_sandbox_options(blixard, ask):
    blixard("sandbox create report --tag monday")
    assert blixard("sandbox exec --cwd /tmp report -- pwd") == "/tmp\n"
    blixard("sandbox exec --timeout 300ms report -- sleep 600", code=124)
    assert ask("sandbox extend report --idle 5m")["idle_timeout"] == 300
    assert [len(ask(f"sandbox list --tag {tag}")) for tag in ("monday", "tuesday")] == [1, 0]
    blixard("sandbox delete report")
