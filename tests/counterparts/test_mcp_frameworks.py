"""`blixard mcp` and `/mcp` with the tools of agent frameworks, and with Inspector."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard import Client, Sandbox, open_client
from tests.counterparts.node_rig import NODE, clients
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.mcp_agent import BLIXARD

FRAMEWORKS = Path(__file__).parent / "mcp_clients/frameworks.py"


@pytest.fixture(params=["command", "address"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[str]]:
    """The words by which a client names the server."""
    data = tmp_path / "data"
    if request.param == "address":
        with running(data) as started, own_user.forwarded(started.socket) as url:
            yield [f"{url}/mcp"]
        return
    yield [BLIXARD, "--data-dir", str(data), "mcp"]
    with Client(lambda: open_client(data_dir=data)) as client:  # they wait for the next client
        for view in Sandbox.list(client=client):
            client.sandboxes.end(view.id)


def run(words: list[Path | str]) -> subprocess.CompletedProcess[str]:
    waits = {**os.environ, "BLIXARD_SANDBOX__LINGER": "1m"}
    done = subprocess.run(words, env=waits, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.mark.parametrize(
    ("framework", "said"),
    [("langchain", "42"), ("smolagents", "out\n[exit code 3]")],
)
@pytest.mark.release
def test_an_agent_sees_variables_and_exit_codes(server: list[str], framework: str, said: str) -> None:
    assert said in run([clients() / "python/bin/python", FRAMEWORKS, framework, json.dumps(server)]).stdout


def test_inspector_finds_no_fault_in_the_tools(server: list[str]) -> None:
    inspector = clients() / "node_modules/@modelcontextprotocol/inspector/clients/launcher/build/index.js"
    done = run([NODE, inspector, "--cli", "--strict", *server, "--method", "tools/list"])
    assert "run_code" in [tool["name"] for tool in json.loads(done.stdout)["tools"]]
    assert done.stderr == ""
