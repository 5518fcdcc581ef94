"""Workflows in real sandboxes, from Python and from the command line, with and without a server."""

import json
import os
import signal
import subprocess
import sys

import pytest

import blixard
from blixard.testing import inline
from tests.conformance.services.workflows import jobs
from tests.integration.serve_rig import running
from tests.release import cells
from tests.vm.leaser import CACHE as VM_CACHE
from tests.vm.leaser import default_image
from tests.waiting import PATIENCE

PIPELINE = """
import asyncio, os, sys
from concurrent.futures import ThreadPoolExecutor
import blixard

app = blixard.App("shop")
LEVEL = os.environ.get("LEVEL", "standard")
job = lambda **options: app.job(isolation=LEVEL, env={"LEVEL": LEVEL}, **options)

@job()
def extract():
    return 10

@job()
def transform(rows, region):
    return f"{region}:{rows // 2}"

@job()
def load(parts):
    return " ".join(parts)

@job(workflow=True, schedule="0 3 * * *")
def nightly():
    parts = blixard.group(transform.call(region) for region in ["eu", "us"])
    return blixard.chain(extract.call(), parts, load.call()).submit()

@job()
def score(url):
    return len(url) / 10 + ("SHOP_KEY" in os.environ)

@job(secrets=["SHOP_KEY"])
def publish(scores):
    return [scores, len(os.environ["SHOP_KEY"])]

@job(workflow=True, secrets=["SHOP_KEY"])
def review(urls):
    scores = list(score.options(retries=3, queue="gpu").map(urls))
    if min(scores) < 0.5:
        blixard.current_job().wait_for("approved")
    return publish.submit(scores).result()

@job()
def double(text):
    return text * 2

@job(workflow=True)
async def large():
    async def measure(size):
        return len(await (await double.submit_async("x" * size)).result_async())

    return await asyncio.gather(measure(1), measure(200_000))

@job(allow_read=["data"], include=["table.txt"])
def read(name):
    return open(f"data/{name}").read() + open(os.path.join(os.path.dirname(__file__), "table.txt")).read()

@job(workflow=True, allow_read=["data"], include=["table.txt"], warm=LEVEL == "standard")
def files():
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda name: read.submit(name).result(), ["a", "b"]))

@job(workflow=True, allow_read=["data"])
def not_included():
    return read.submit("a")

if __name__ == "__main__":
    if sys.argv[1] == "examples":
        app.client.secrets.set("SHOP_KEY", "sixteen-letters!")
        reviewed = review.submit(["a", "bbbbbb"])
        reviewed.signal("approved")
        print(nightly.submit().result(), reviewed.result(), large.submit().result())
    elif sys.argv[1] == "files":
        print(files.submit().result(), files.submit().result())
        not_included.submit().result()
    else:
        print(transform.submit(extract.submit(), sys.argv[1]).result())
"""


@pytest.fixture
def run(request, tmp_path):
    """Run Python with these arguments in the pipeline's directory."""
    work = tmp_path / "work"
    work.mkdir()
    (work / "pipeline.py").write_text(PIPELINE)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    def call(*arguments, **variables):
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=work,
            env=environment | variables,
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE,
            check=False,
        )

    if getattr(request, "param", "embedded") == "embedded":
        environment["BLIXARD_STORAGE__DATA_DIR"] = str(tmp_path / "data")
        yield call
        return
    with running(tmp_path / "data", worker=True) as server:
        environment["BLIXARD_SERVER"] = server.url
        yield call
        server.signal(signal.SIGTERM)
        assert server.end() == 0


EXPECTED = "eu:5 us:5 [[0.1, 0.6], 16] [2, 400000]\n"


@pytest.mark.parametrize("run", cells(["embedded", "served"], ci=["served"]), indirect=True)
def test_the_examples_run_without_a_network(run):
    for level in ("minimal", "standard"):
        done = run("pipeline.py", "examples", LEVEL=level)
        assert (done.stdout, done.stderr) == (EXPECTED, "")


@pytest.mark.vm
@pytest.mark.timeout(300)
@pytest.mark.release
def test_the_examples_run_in_virtual_machines(run):
    default_image()
    machines = {"BLIXARD_VM__DIRECTORY": str(VM_CACHE), "BLIXARD_VM__DEFAULT_MEMORY": "256MiB"}
    done = run("pipeline.py", "examples", LEVEL="maximum", **machines)
    assert done.stdout == EXPECTED, done.stderr


def test_children_get_relative_grants_and_included_files_from_threads_of_a_warm_workflow(run, tmp_path):
    (tmp_path / "work/data").mkdir()
    for name, text in (("data/a", "1"), ("data/b", "2"), ("table.txt", "!")):
        (tmp_path / "work" / name).write_text(text)
    done = run("pipeline.py", "files")
    assert done.stdout == "['1!', '2!'] ['1!', '2!']\n", done.stderr
    assert "add include=['table.txt'] to the workflow's options" in done.stderr


def test_a_script_can_be_a_workflow(run):
    done = run("-m", "blixard", "run", "--workflow", "pipeline.py", "asia")
    assert (done.returncode, done.stdout) == (0, "asia:5\n"), done.stderr
    assert "workflow=True" in run("-m", "blixard", "run", "pipeline.py", "asia").stderr


def test_a_child_that_no_worker_can_run_ends_the_wait_without_a_server(run, tmp_path):
    stuck = "import pipeline\ndef main():\n    return pipeline.extract.options(labels={'gpu': 'yes'}).submit()\n"
    (tmp_path / "work/stuck.py").write_text(stuck)
    program = "import pipeline, stuck; pipeline.app.job(workflow=True)(stuck.main).submit().result()"

    error = run("-c", program).stderr

    assert "NotSupportedHere" in error
    assert "(shop.extract)" in error


def test_a_failed_pipeline_resumes_at_its_failed_step_with_fixed_code(run, tmp_path):
    file = tmp_path / "work/pipeline.py"
    file.write_text(PIPELINE.replace("rows // 2", "rows // (2 * (region == 'eu'))"))
    failed = run("-m", "blixard", "run", "--workflow", "--id", "nightly", "pipeline.py:nightly")
    assert failed.returncode == 1
    assert "shop.transform" in failed.stderr
    assert "ZeroDivisionError" in failed.stderr
    file.write_text(PIPELINE.replace("rows // 2", "rows // 5"))
    (step,) = json.loads(run("-m", "blixard", "jobs", "--name", "shop.transform", "--state", "failed", "--json").stdout)
    retried = run("-m", "blixard", "retry", "--new-code", step["id"])
    assert retried.returncode == 0, retried.stderr
    assert run("-m", "blixard", "wait", "nightly").returncode == 0
    assert json.loads(run("-m", "blixard", "job", "nightly", "--json").stdout)["result"] == "eu:5 us:2"


def test_inline_runs_workflows_without_skipping_time():
    jobs.bodies["main"] = lambda: [jobs.echo.options(labels={"zone": "a"}).submit(1), jobs.listen.submit()]
    with inline(jobs.app) as submitted:
        started = submitted.clock.now()
        handle = jobs.flow.submit("main")
        assert (handle.state(), submitted.clock.now()) == ("pending", started)
        jobs.app.handle(jobs.app.client.jobs(limit=1).jobs[0].id).signal("note", 2)
        assert handle.result() == [1, 2]
        jobs.bodies["main"] = lambda: jobs.repeat.submit("a", "b")
        with pytest.raises(blixard.ChildFailed, match=r"flow\.repeat: .*TypeError"):
            jobs.flow.submit("main").result()
