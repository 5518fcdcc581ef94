"""A failed pipeline goes on with its mended code: on a directory and at a server, from the command line, from Python
and over HTTP.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.integration.serve_rig import running
from tests.release import cells

Run = Callable[..., subprocess.CompletedProcess[str]]
PIPELINE = """
import sys
import blixard

app = blixard.App("shop")

def read():
    print("reading", flush=True)
    return 20

@app.job(isolation="minimal")
def fetch():
    return 3

@app.job(isolation="minimal")
def parse(number):
    rows = blixard.current_job().step("read", read)
    return number * rows / 0

@app.job(isolation="minimal")
def report(total):
    return f"total {total}"

if __name__ == "__main__":
    steps = blixard.chain(fetch.call(), parse.call(), report.call())
    last = steps.submit()
    try:
        last.result(timeout=60)
    except blixard.BlixardError:
        print(*[handle.id for handle in steps.handles])
    if sys.argv[1:]:
        with open("pipeline.py") as file:
            mended = file.read().replace("rows / 0", "rows")
        with open("pipeline.py", "w") as file:
            file.write(mended)
        steps.handles[1].retry(new_code=True)
        print(last.result(timeout=60))
"""


@pytest.fixture(params=cells(["embedded", "served"], ci=["served"]))
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Run]:
    """Run Python with these words in the pipeline's directory."""
    work = tmp_path / "work"
    work.mkdir()
    (work / "pipeline.py").write_text(PIPELINE)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    def call(*words: str, module: str | None = "blixard") -> subprocess.CompletedProcess[str]:
        start = [sys.executable, *(["-m", module] if module else [])]
        return subprocess.run(
            [*start, *words], cwd=work, env=environment, capture_output=True, text=True, timeout=100, check=False
        )

    if request.param == "embedded":
        environment["BLIXARD_STORAGE__DATA_DIR"] = str(tmp_path / "data")
        yield call
        return
    with running(tmp_path / "data", worker=True) as server:
        environment["BLIXARD_SERVER"] = server.url
        yield call
        server.signal(signal.SIGTERM)
        assert server.end() == 0


def mend(directory: Path, old: str, new: str) -> None:
    file = directory / "work" / "pipeline.py"
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


def test_only_what_failed_or_waited_for_it_runs_again(run: Run, tmp_path: Path) -> None:
    fetch, parse, report = run("pipeline.py", module=None).stdout.split()
    mend(tmp_path, "rows / 0", "rows")
    planned = json.loads(run("retry", "--new-code", "--dry-run", "--json").stdout)
    assert [(job["id"], job["state"]) for job in planned["jobs"]] == [(parse, "failed"), (report, "cancelled")]
    said = run("retry", "--new-code")
    assert (said.returncode, [line.split("\t")[0] for line in said.stdout.splitlines()]) == (0, [parse, report])
    assert "2 jobs run again, with the current code of pipeline.py" in said.stderr
    assert run("wait", report).returncode == 0
    assert json.loads(run("job", report, "--json").stdout)["result"] == "total 60"
    assert json.loads(run("job", fetch, "--json").stdout)["attempt"] == 1
    assert "reading" not in run("logs", parse).stdout  # the durable step kept its result
    refused = run("retry", "--new-code", report)
    assert refused.returncode == 2
    assert "is completed and cannot be retried" in refused.stderr


def test_a_handle_goes_on_with_new_code(run: Run) -> None:
    said = run("pipeline.py", "mend", module=None)
    assert said.stdout.endswith("total 60\n"), said.stderr


def test_nothing_changes_without_the_functions_that_are_called_again(run: Run, tmp_path: Path) -> None:
    _, parse, report = run("pipeline.py", module=None).stdout.split()
    mend(tmp_path, "def report", "def summary")
    refused = run("retry", "--new-code", "pipeline.py")
    assert refused.returncode == 2
    assert f"pipeline.py has no function 'report', which job {report} calls" in refused.stderr
    assert json.loads(run("job", parse, "--json").stdout)["state"] == "failed"
    (tmp_path / "work" / "pipeline.py").rename(tmp_path / "work" / "moved.py")
    missing = run("retry", "--new-code", parse)
    assert missing.returncode == 2
    assert "the job's code was pipeline.py, which is not in this directory" in missing.stderr
    assert "file not found: gone.py" in run("retry", "--new-code", "gone.py").stderr
    assert "the job runs pipeline" in run("retry", "--new-code", parse, "moved.py").stderr


def test_a_plain_retry_tells_of_changed_code(run: Run, tmp_path: Path) -> None:
    _, parse, _ = run("pipeline.py", module=None).stdout.split()
    assert "has changed" not in run("retry", parse).stderr
    run("wait", parse)
    mend(tmp_path, "rows / 0", "rows")
    said = run("retry", parse)
    assert (
        f"{parse} runs the code it was submitted with, but pipeline.py or one of its imports has changed" in said.stderr
    )
    assert run("wait", parse).returncode == 1


@pytest.mark.release
def test_a_filter_chooses_jobs_that_go_on(run: Run, tmp_path: Path) -> None:
    first, second = (run("pipeline.py", module=None).stdout.split() for _ in range(2))
    mend(tmp_path, "rows / 0", "rows")
    assert run("retry", "--new-code", "--error", "KeyError").stdout == ""
    said = run("retry", "--new-code", "--error", "ZeroDivisionError", "--json")
    assert [job["id"] for job in json.loads(said.stdout)["jobs"]] == [*first[1:], *second[1:]]
    assert run("wait", first[2], second[2]).returncode == 0


@pytest.mark.release
def test_a_pipeline_of_commands_goes_on_after_its_cause_is_gone(run: Run, tmp_path: Path) -> None:
    (tmp_path / "work" / "steps.txt").write_text(
        "--isolation minimal --id first -- true\n"
        f"--isolation minimal --id middle --after first -- test -e {tmp_path}/there\n"
        "--isolation minimal --id last --after middle -- true\n"
    )
    assert run("transaction", "steps.txt").returncode == 0
    assert run("wait", "last").returncode == 130
    refused = run("retry", "last")
    assert (refused.returncode, "blixard retry --pipeline last" in refused.stderr) == (2, True)
    assert (
        "1 job that failed or was cancelled with it can also be retried: blixard retry last"
        in run("retry", "middle").stderr
    )
    assert run("wait", "middle").returncode == 1
    (tmp_path / "there").touch()
    assert "2 jobs would run again" in run("retry", "--pipeline", "--dry-run").stderr
    assert run("queue", "pause", "default").returncode == 0  # A worker could claim the job before its state is read.
    said = run("retry", "--pipeline", "last")
    assert run("queue", "resume", "default").returncode == 0
    assert said.stdout.splitlines() == ["middle\tpending\ttest", "last\tblocked\ttrue"]
    assert "2 jobs run again\n" in said.stderr
    assert run("wait", "last").returncode == 0
    assert json.loads(run("job", "first", "--json").stdout)["attempt"] == 1


@pytest.mark.release
def test_a_map_is_named_by_its_id(run: Run, tmp_path: Path) -> None:
    (tmp_path / "work" / "facts.py").write_text("def invert(word):\n    return 1 / int(word)\n")
    (tmp_path / "work" / "words.txt").write_text("1\n0\n")
    told = run("map", "--isolation", "minimal", "facts.py:invert", "words.txt").stderr
    batch = told.partition("map ")[2].partition(":")[0]
    assert "retry: 1 job changed" in run("retry", batch).stdout
    assert run("wait", batch).returncode == 1
    (tmp_path / "work" / "facts.py").write_text("def invert(word):\n    return 0\n")
    assert "1 job runs again, with the current code of facts.py" in run("retry", "--new-code", batch).stderr
    assert run("wait", batch).returncode == 0
    assert f"blixard jobs --batch {batch}" in run("logs", batch).stderr


PARENT = """
import blixard

app = blixard.App("shop")
LIMIT = 50

@app.job(isolation="minimal")
def child():
    return 3

@app.job(isolation="minimal", timeout=LIMIT)
def parent():
    return [blixard.current_job().submit(child) for _ in range(2)][2]

if __name__ == "__main__":
    job = parent.submit()
    blixard.gather(job, return_exceptions=True, timeout=60)
    print(job.id)
"""


def test_a_parent_is_retried_unless_its_options_have_changed(run, tmp_path):
    (tmp_path / "work" / "pipeline.py").write_text(PARENT)
    parent = run("pipeline.py", module=None).stdout.strip()
    mend(tmp_path, "][2]", "][1]")
    mend(tmp_path, "LIMIT = 50", "LIMIT = 90")
    refused = run("retry", "--new-code", parent)
    assert (refused.returncode, "changed options of pipeline:parent: timeout" in refused.stderr) == (2, True)
    mend(tmp_path, "LIMIT = 90", "LIMIT = 50")
    mend(tmp_path, "timeout=LIMIT", "timeout=LIMIT, schedule='0 3 * * *'")
    assert run("retry", "--new-code", parent).returncode == 0
    assert run("wait", parent).returncode == 0
