"""A job in a virtual machine uses the guest library for children, steps, streams and workflows."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.microvm import vm_variables

JOBS = """
import sys

import blixard

app = blixard.App("crawl")


@app.job(isolation="maximum")
def page(number: int) -> str:
    return f"page {number}"


@app.job(isolation="maximum", retries=1)
def site() -> list:
    job = blixard.current_job()
    first_attempt = job.step("attempt", lambda: job.attempt)
    if job.attempt == 1:
        raise ConnectionError
    job.emit("half")
    job.emit("done")
    return [job.submit(page, 1), first_attempt, sys.version_info.minor]


@app.job(isolation="maximum", workflow=True)
def book() -> str:
    return page.submit(2).result().upper()


@app.job(isolation="maximum")
def outside() -> list:
    try:
        blixard.open_client(data_dir="/tmp/data")
    except blixard.BlixardError as error:
        return [error.code, error.hint]


@app.job(isolation="maximum")
def serve() -> None:
    import blixard.server
"""
PROGRAM = """
import json
import blixard
from crawl import app, book, outside, serve, site

run = site.submit()
child, first_attempt, python = run.result()
found = {"child": app.handle(child).result(), "step": first_attempt, "stream": list(run.stream()), "python": python}
try:
    serve.submit().result()
except blixard.JobFailed as error:
    found["missing"] = error.hint
print(json.dumps(found | {"workflow": book.submit().result(), "embedded": outside.submit().result()}))
"""


@pytest.mark.timeout(600)
def test_children_steps_streams_and_workflows(tmp_path):
    (tmp_path / "crawl.py").write_text(JOBS)
    (tmp_path / "main.py").write_text(PROGRAM)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), **vm_variables(tmp_path / "vm")}

    done = subprocess.run(
        [sys.executable, "main.py"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert "not its server or store" in found.pop("missing")
    code, hint = found.pop("embedded")
    assert found == {"child": "page 1", "step": 1, "stream": ["half", "done"], "python": 11, "workflow": "PAGE 2"}
    assert code == "not_supported_here"
    assert "current_job().submit" in hint
