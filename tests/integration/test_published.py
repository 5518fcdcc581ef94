"""Published values with real processes, and through HTTP, the command line and the dashboard."""

import contextlib
import json
import os
import subprocess
import sys

import httpx
import pytest

import blixard
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.vm.leaser import SHARED_VM_SETTINGS

PROGRAM = """
import os, sys
import blixard

app = blixard.App("orders")

@app.job(retry=blixard.RetryPolicy(retries=1, delay=0, max_delay=0))
def order():
    job = blixard.current_job()
    job.publish("status", "placed")
    job.step("pay", job.publish, "status", "<b>paid</b>")
    if job.attempt == 1:
        os._exit(9)
    job.publish("a/b c", [job.attempt])
    job.wait_for("ship")

if __name__ == "__main__":
    print(order.options(isolation=sys.argv[1], workflow=sys.argv[2] == "True").submit().id)
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("published") / "data", worker=True, others=SHARED_VM_SETTINGS) as found:
        yield found


def run(server, *arguments, cwd=None):
    environment = os.environ | {"BLIXARD_SERVER": server.url}
    return subprocess.check_output([sys.executable, *arguments], cwd=cwd, env=environment, text=True)


def submit(server, directory, isolation="minimal", *, workflow=False):
    (directory / "orders.py").write_text(PROGRAM)
    return run(server, "orders.py", isolation, str(workflow), cwd=directory).strip()


@pytest.fixture
def app(server):
    with contextlib.closing(blixard.App("reader", server=server.url)) as app:
        yield app


@pytest.mark.parametrize("workflow", [False, True])
@pytest.mark.parametrize("isolation", ["minimal", "standard", pytest.param("maximum", marks=pytest.mark.vm)])
async def test_a_crash_brings_no_value_back(server, app, tmp_path, isolation, workflow):
    handle = app.handle(submit(server, tmp_path, isolation, workflow=workflow))
    assert await handle.published_async("a/b c", wait=200) == [2]
    assert handle.published("status") == "<b>paid</b>"
    with pytest.raises(blixard.WaitTimedOut, match="has not published 'receipt'"):
        handle.published("receipt", wait=0.01)
    handle.signal("ship")
    handle.result()
    assert handle.published("status") == "<b>paid</b>"


def test_every_interface_shows_the_values(server, tmp_path):
    job_id = submit(server, tmp_path)
    url = f"{server.url}/api/v1/jobs/{job_id}/published"
    reader, submitter = (
        {"Authorization": f"Bearer {own_user.create_token(server.url, s)}"} for s in ("read", "submit")
    )
    with httpx.Client(trust_env=False, timeout=90) as http:
        found = http.get(url, params={"key": "a/b c", "wait": 60}, headers=reader).json()
        assert found == {"id": job_id, "values": {"a/b c": [2]}, "ended": False}
        assert http.get(url, headers=submitter).status_code == 403
    values = {"a/b c": [2], "status": "<b>paid</b>"}
    assert own_user.get(url).json()["values"] == values
    assert json.loads(run(server, "-m", "blixard", "job", job_id, "--json"))["published"] == values
    assert 'published\n  a/b c: [2]\n  status: "<b>paid</b>"\n' in run(server, "-m", "blixard", "job", job_id)
    assert "&lt;b&gt;paid&lt;/b&gt;" in own_user.get(f"{server.url}/ui/jobs/{job_id}").text
