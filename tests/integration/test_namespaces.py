"""A team's program at a real server: code, large results and files left behind stay in its namespace, and the shared
worker runs it.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from blixard import Client, CommandPayload, JobSpec, open_client
from blixard.cli.invocation import Invocation
from blixard.cli.main import run_command_line
from blixard.cli.parsing.catalogue import COMMANDS
from blixard.client.opening import create_client
from blixard.domain.job import NewJob
from blixard.errors import BlixardError
from blixard.protocol.jobs import SubmitRequest
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.messages import ToolCall
from blixard.server.mcp.tools import Toolset
from tests.integration.serve_rig import running
from tests.support.namespace_commands import SECRET, TRIED
from tests.waiting import until

PROGRAM = """
import os
import blixard

app = blixard.App("team")

@app.job
def make(size):
    with open(os.path.join(os.environ["BLIXARD_OUTPUT"], "left.txt"), "w") as file:
        file.write("left")
    return "x" * size

if __name__ == "__main__":
    handle = make.submit(200_000)
    assert handle.result(timeout=100) == "x" * 200_000
    print(handle.id)
"""


def test_a_function_runs_in_the_namespace_that_the_variable_names(tmp_path: Path) -> None:
    data_dir, place = tmp_path / "data", tmp_path / "place"
    place.mkdir()
    (place / "team.py").write_text(PROGRAM)

    def run(*words: str, namespace: str = "") -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir), "BLIXARD_NAMESPACE": namespace}
        return subprocess.run(
            [sys.executable, *words],
            check=False,
            cwd=place,
            env=environment,
            capture_output=True,
            text=True,
            timeout=110,
        )

    with running(data_dir, worker=True):
        added = run("-m", "blixard", "namespace", "add", "data")
        assert added.returncode == 0, added.stderr
        made = run("team.py", namespace="data")
        assert made.returncode == 0, made.stderr
        job_id = made.stdout.strip()
        listed = run("-m", "blixard", "artifacts", job_id, namespace="data")
        assert "left.txt" in listed.stdout, listed.stderr
        other = run("-m", "blixard", "job", job_id)
        assert (other.returncode, job_id in other.stdout) == (2, False)


OWN = frozenset(
    {
        *(
            "run",
            "submit",
            "transaction",
            "deploy",
            "map",
            "mcp",
            "serve",
            "worker",
            "vms",
            "vm",
            "config",
            "image",
            "doctor",
        ),
        *("backup", "restore", "verify", "compact", "uninstall", "version", "login", "logout", "dashboard"),
    }
)
"""Commands that send only what the caller has, or work on the caller's machine."""


FILL = (
    f"submit --id job-a --delay 1h --name {SECRET} --queue {SECRET} --tag {SECRET} --tag agent -- echo {SECRET}",
    f"schedule add schedule-a --cron 0_3_*_*_* --name {SECRET} -- echo {SECRET}",
    "limit set limit-a --concurrency 4321",
    f"queue set {SECRET} --concurrency 4321",
    "quota set default --cpus 4321",
    f"webhook add https://{SECRET}.example/ --name hook",
    f"sandbox create agent.shared --tag {SECRET}",
    f"trigger add trigger-a --from github -- echo {SECRET}",
    f"member add default --group {SECRET} --role viewer",
    f"token create {SECRET} --scope read",
    "namespace add b",
)
"""Commands that give `default` one thing of each kind. ``_`` stands for a space."""
Say = Callable[[str], tuple[int, str]]


@pytest.fixture
def say(capfd: pytest.CaptureFixture[str]) -> Say:
    """Runs a command line in this process; returns its exit code and all that it has written."""

    def run(line: str) -> tuple[int, str]:
        capfd.readouterr()
        words = [word.replace("_", " ") if "*" in word else word for word in line.split()]
        code = run_command_line(words, Invocation(lambda config: create_client(config.settings)))
        return code, "".join(capfd.readouterr())

    return run


@pytest.fixture
def stranger(tmp_path: Path, say: Say, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A server whose `default` has one thing of each kind, and the variables of somebody who may do everything in `b`.

    The fixture's value is the server's data directory.
    """
    data_dir = tmp_path / "served"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(data_dir))
    with running(data_dir) as server:
        for line in FILL:
            code, told = say(line)
            assert code == 0, f"{line}: {told}"
        (tmp_path / "value").write_text(SECRET)
        assert say("secret set SECRET_A --file value")[0] == 0
        token = json.loads(say("--namespace b token create ada --scope admin --json")[1])["secret"]
        monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "own"))
        monkeypatch.setenv("BLIXARD_SERVER", server.url)
        monkeypatch.setenv("BLIXARD_TOKEN", token)
        yield data_dir


def _list_all(say: Say, data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return what the owner reads in `default`."""
    lists = ("jobs", "schedule list", "limit list", "queue list", "secret list", "webhook list", "sandbox list")
    with monkeypatch.context() as owner:
        owner.delenv("BLIXARD_SERVER")
        owner.delenv("BLIXARD_TOKEN")
        owner.setenv("BLIXARD_STORAGE__DATA_DIR", str(data_dir))
        told = [say(f"{line} --json")[1] for line in lists]
    return [re.sub(r'"cursor":\d+', "", text) for text in told]  # the server moves it past the events of others


def test_no_command_opens_another_namespace(stranger: Path, say: Say, monkeypatch: pytest.MonkeyPatch) -> None:
    assert TRIED.keys() | OWN == COMMANDS.keys()
    before = _list_all(say, stranger, monkeypatch)
    assert [text for text in before if not any(mark in text for mark in (SECRET, "4321", "SECRET_A"))] == []
    leaks = []
    # First the audit log, which later has what was tried here.
    for line in sorted(itertools.chain(*TRIED.values()), key=lambda line: not line.startswith("audit")):
        for prefix in ("", "--namespace default "):
            code, told = say(prefix + line)
            told = told.replace(f"--tag {SECRET}", "")
            if SECRET in told or "4321" in told or (prefix and code == 0):
                leaks.append(f"{prefix}{line} ({code}): {told[:300]}")
    assert not leaks, "\n".join(leaks)
    assert _list_all(say, stranger, monkeypatch) == before


def test_no_tool_of_an_agent_opens_another_namespace(stranger: Path, say: Say, monkeypatch: pytest.MonkeyPatch) -> None:
    before = _list_all(say, stranger, monkeypatch)
    arguments: dict[str, dict[str, object]] = {
        "run_code": {"code": "import os; print(os.listdir())", "sandbox": "shared"},
        "run_command": {"command": "ls; id", "sandbox": "shared"},
        "wait": {"id": "job-a", "seconds": 0},
        "read_file": {"path": "x", "sandbox": "shared"},
        "write_file": {"path": "x", "text": "y", "sandbox": "shared"},
        "list_files": {"sandbox": "shared"},
        "copy_in": {"source": str(stranger), "sandbox": "shared"},
        "copy_out": {"source": "x", "target": str(stranger), "sandbox": "shared"},
        "create_sandbox": {"name": "shared"},
        "list_sandboxes": {},
        "pause_sandbox": {"sandbox": "shared"},
        "roll_back_sandbox": {"sandbox": "shared"},
        "delete_sandbox": {"sandbox": "shared"},
        "submit_job": {"command": "true", "after": ["job-a"]},
        "list_jobs": {},
        "cancel_job": {"id": "job-a"},
        "explain_job": {"id": "job-a"},
    }
    spec = JobSpec(name="agent", payload=CommandPayload(argv=("true",)))
    with Client(open_client) as client:
        tools = Toolset(client, AgentLimits(spec=spec), stranger)
        assert tools.names == list(arguments)
        for name, given in arguments.items():
            try:
                told = str(tools.call(name, given, ToolCall(lambda _: None, 45.0)))
            except BlixardError as error:
                told = str(error)
            assert SECRET not in told, name
    assert _list_all(say, stranger, monkeypatch) == before


def test_a_removal_whose_server_is_killed_is_finished_later(
    tmp_path: Path, say: Say, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir = tmp_path / "data"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(data_dir))
    with running(data_dir) as server:
        say("namespace add data")
        spec = JobSpec(name="many", payload=CommandPayload(argv=("true",)))
        monkeypatch.setenv("BLIXARD_NAMESPACE", "data")
        with Client(open_client) as client:
            for _ in range(3):
                client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob(delay=3600)] * 1_000))
        monkeypatch.delenv("BLIXARD_NAMESPACE")
        with Client(open_client) as client:
            first = client.remove_namespace("data", cancel=True)
            assert (first.removed, first.done) == (1_000, False)
            server.signal(signal.SIGKILL)
            server.end()
    with running(data_dir):
        assert "being removed" in say("namespace list")[1]
        code, told = say("--namespace data jobs")
        assert (code, "namespace 'data' not found" in told) == (2, True)
        assert say("namespace remove data") == (0, "data\tremoved, with 2000 jobs\n")
        assert json.loads(say("namespace list --json")[1])[-1]["name"] == "default"


WARM_COUNTER = """
import blixard

app, calls = blixard.App("team"), []

@app.job(warm=True)
def count():
    calls.append(1)
    return len(calls)

if __name__ == "__main__":
    print(*(count.submit().result(timeout=100) for _ in range(2)))
"""


def test_a_namespace_does_not_inherit_the_warm_sandboxes_of_a_deleted_one(tmp_path):
    data_dir, place = tmp_path / "data", tmp_path / "place"
    place.mkdir()
    (place / "team.py").write_text(WARM_COUNTER)
    env = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir), "BLIXARD_NAMESPACE": "team"}
    with (
        running(data_dir, worker=True, others={"worker": {"slots": 1}}) as server,
        Client(lambda: open_client(server=server.url)) as client,
    ):
        for _ in range(2):
            client.add_namespace("team")
            assert subprocess.check_output([sys.executable, "team.py"], cwd=place, env=env, timeout=110) == b"1 2\n"
            until(lambda: client.remove_namespace("team").done)


@pytest.mark.parametrize("is_served", [False, True])
def test_all_namespaces(tmp_path, say, monkeypatch, is_served):
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "data"))
    with running(tmp_path / "data") if is_served else contextlib.nullcontext():
        code, output = say("--namespace * token create farm --role worker --json")
        assert code == 0, output
        token = json.loads(output)["token"]["id"]
        assert token in say("--namespace * token list")[1]
        assert token not in say("token list")[1]
        assert say(f"--namespace * token revoke {token}")[0] == 0
        assert say("--namespace * audit")[0] == 0
        assert "only have the worker scope" in say("--namespace * token create ada --role admin")[1]
        for command in ("jobs", "events", "run -- true", "sandbox create box", "schedule list"):
            code, output = say(f"--namespace * {command}")
            assert (code, "only workers can use all namespaces" in output) == (2, True), f"{command}: {output}"
