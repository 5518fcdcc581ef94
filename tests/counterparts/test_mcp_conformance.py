"""The tools for agents before the official conformance suite, as far as that asks for what we offer."""

from __future__ import annotations

import subprocess
from pathlib import Path

import msgspec
import pytest

from tests.counterparts.mcp_stand_ins import stand_ins
from tests.counterparts.node_rig import NODE, clients
from tests.integration.serve_rig import running
from tests.support import own_user

TOOLS = ("tools-list", *(f"tools-call-{kind}" for kind in ("simple-text", "image", "error", "with-progress")))
SCENARIOS = {
    "2025-11-25": ("server-initialize", "server-session-lifecycle", "ping", *TOOLS),
    "2026-07-28": ("server-stateless", "http-header-validation", "caching", *TOOLS),
}
IN_CI = {"server-session-lifecycle", "server-stateless"}
OTHERS = {
    "server-stateless": {
        # Of tools that only the suite's own example has.
        *("sep-2575-server-rejects-undeclared-capability", "sep-2575-missing-capability-http-400"),
        *("sep-2575-http-server-no-independent-requests-on-stream", "sep-2575-server-no-log-without-loglevel"),
    },
    # Prompts and resources, which we do not have.
    "caching": {f"sep-2549-{kind}-list-caching-hints" for kind in ("prompts", "resources", "resources-templates")},
}
"""Checks that ask for something else."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("mcp") / "data") as started, own_user.forwarded(started.socket) as url:
        yield url  # The suite cannot send a token.


@pytest.mark.parametrize(
    ("revision", "scenario"),
    [
        pytest.param(revision, name, marks=() if name in IN_CI else pytest.mark.release)
        for revision, names in SCENARIOS.items()
        for name in names
    ],
)
def test_the_official_suite_finds_no_fault(server, tmp_path: Path, revision: str, scenario: str) -> None:
    suite = clients() / "node_modules/@modelcontextprotocol/conformance/dist/index.js"
    with stand_ins(server) as with_tools:
        url = with_tools if scenario in TOOLS else f"{server}/mcp"
        words = ["server", "--url", url, "--scenario", scenario, "--spec-version", revision, "-o", tmp_path / "said"]
        done = subprocess.run([NODE, suite, *words], capture_output=True, text=True, check=False, timeout=120)
    (report,) = (tmp_path / "said").rglob("checks.json")
    checks = msgspec.json.decode(report.read_bytes())
    failed = {check["id"] for check in checks if check["status"] == "FAILURE"}
    assert failed == OTHERS.get(scenario, set()), done.stdout
    assert [check for check in checks if check["status"] == "SUCCESS"]
