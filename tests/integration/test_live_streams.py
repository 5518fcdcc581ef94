"""Emitted values with real processes, and through HTTP, the command line and the dashboard."""

import contextlib
import itertools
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

app = blixard.App("chat")

def answer():
    job = blixard.current_job()
    job.emit("It")
    if job.attempt == 1:
        job.emit("is")
    else:
        job.emit("<i>isn't</i>")
    job.wait_for("go")
    if job.attempt == 1:
        os._exit(9)

@app.job(retry=blixard.RetryPolicy(retries=1, delay=0, max_delay=0))
def chat():
    job = blixard.current_job()
    job.emit("start")
    job.step("greet", job.emit, "hello")
    job.step("answer", answer)

@app.job(secrets=["TOKEN"])
def leak():
    blixard.current_job().progress(1, note="." * 490 + os.environ["TOKEN"])
    for part in ("key: ", os.environ["TOKEN"][:8], os.environ["TOKEN"][8:]):
        blixard.current_job().emit(part)

@app.job
def count(n):
    for number in range(n):
        blixard.current_job().emit(number)

if __name__ == "__main__":
    name, isolation, workflow, *arguments = sys.argv[1:]
    function = globals()[name].options(isolation=isolation, workflow=workflow == "True")
    print(function.submit(*map(int, arguments)).id)
"""
FIRST = ["start", "hello", "It", "is"]
LAST = ["start", "hello", "It", "<i>isn't</i>"]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("streams") / "data", worker=True, others=SHARED_VM_SETTINGS) as found:
        yield found


@pytest.fixture
def app(server):
    with contextlib.closing(blixard.App("reader", server=server.url)) as app:
        yield app


@pytest.fixture
def submit(server, app, tmp_path):
    def submit(name, isolation="minimal", *arguments, workflow=False):
        (tmp_path / "chat.py").write_text(PROGRAM)
        command = [sys.executable, "chat.py", name, isolation, str(workflow), *arguments]
        environment = os.environ | {"BLIXARD_SERVER": server.url}
        return app.handle(subprocess.check_output(command, cwd=tmp_path, env=environment, text=True).strip())

    return submit


def take(values, count):
    return [next(values) for _ in range(count)]


@pytest.mark.parametrize("workflow", [False, True])
@pytest.mark.parametrize("isolation", ["minimal", "standard", pytest.param("maximum", marks=pytest.mark.vm)])
def test_a_reader_never_joins_two_answers(submit, isolation, workflow):
    handle = submit("chat", isolation, workflow=workflow)
    restarts = []
    strict, lenient = handle.stream(), handle.stream(on_restart=lambda: restarts.append(1))
    assert take(strict, 4) == take(lenient, 4) == FIRST
    handle.signal("go")
    assert (list(lenient), restarts) == (LAST, [1])
    with pytest.raises(blixard.StreamRestarted):
        next(strict)
    assert list(handle.stream()) == LAST


def read_events(response):
    lines = response.iter_lines()
    while event := dict(line.split(": ", 1) for line in itertools.takewhile(bool, lines)):
        if "data" in event:
            yield event


def test_server_sent_events_resume_and_mark_a_restart(server, submit):
    handle = submit("chat")
    url = f"{server.url}/api/v1/jobs/{handle.id}/stream"
    reader, submitter = (f"Bearer {own_user.create_token(server.url, scope)}" for scope in ("read", "submit"))
    headers = {"Authorization": reader, "Accept": "text/event-stream"}
    with httpx.Client(trust_env=False, timeout=90, headers=headers) as http:

        def read_rest(event):
            with http.stream("GET", url, headers={"Last-Event-ID": event["id"]}) as response:
                return list(read_events(response))

        with http.stream("GET", url) as response:
            first = take(read_events(response), 4)
        assert [json.loads(event["data"]) for event in first] == FIRST
        handle.signal("go")
        handle.result()
        unaffected, restarted = read_rest(first[2]), read_rest(first[3])
        end = {"event": "end", "data": '{"state":"completed"}'}
        assert (json.loads(unaffected[0]["data"]), unaffected[1:]) == (LAST[3], [end])
        assert (restarted[0]["event"], restarted[-1]) == ("restart", end)
        assert [json.loads(event["data"]) for event in restarted[1:-1]] == LAST
        assert read_rest(restarted[-2]) == [end]
        assert http.get(url, headers={"Last-Event-ID": "x"}).status_code == 400
        assert http.get(url, headers={"Authorization": submitter}).status_code == 403
        assert http.get(f"{server.url}/api/v1/jobs/nothing/stream").status_code == 404
    assert "&lt;i&gt;isn" in own_user.get(f"{server.url}/ui/jobs/{handle.id}").text


def test_the_command_fails_instead_of_joining_two_answers(server, submit):
    handle = submit("chat")
    command = [sys.executable, "-m", "blixard", "stream", handle.id]
    options = {"env": os.environ | {"BLIXARD_SERVER": server.url}, "text": True}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as reader:
        assert list(map(json.loads, take(reader.stdout, 4))) == FIRST
        handle.signal("go")
        rest, error = reader.communicate()
    assert (rest, reader.returncode) == ("", 2)
    assert f"blixard stream {handle.id}" in error
    assert list(map(json.loads, subprocess.check_output(command, **options).splitlines())) == LAST


def test_a_split_secret_fails_the_job(app, submit):
    app.client.secrets.set("TOKEN", "sk-live-hunter2")
    seen = []
    with pytest.raises(blixard.JobFailed, match="secrets are never stored"):
        seen.extend((handle := submit("leak")).stream())
    assert seen == ["key: "]
    assert "sk-live" not in str(handle.progress())


def test_a_long_answer_fits(submit):
    assert list(submit("count", "minimal", "100000").stream()) == list(range(100_000))
