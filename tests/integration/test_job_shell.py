"""`blixard rerun --shell` at a real terminal: the job's sandbox, code, inputs and environment, and its record left
alone.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import msgspec
import pytest

from blixard.cli.shell.job_sandbox import rerun_command
from blixard.domain.payload import CommandPayload, Encoding, FunctionPayload, Payload
from blixard.domain.spec import JobSpec
from blixard.protocol.bulk import Recipe
from tests.integration.terminal_rig import Terminal
from tests.support.shell import environment, run
from tests.vm.leaser import default_image
from tests.waiting import PATIENCE


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("isolation", "target"),
    [
        ("standard", ["broken.py"]),
        pytest.param("minimal", ["broken.py"], marks=pytest.mark.release),
        pytest.param("standard", ["--", "sh", "-c", "exit 3"], marks=pytest.mark.release),
    ],
)
def test_a_shell_where_the_failed_job_ran(tmp_path: Path, isolation: str, target: list[str]) -> None:
    (tmp_path / "broken.py").write_text("import helper\nhelper.fail()\n")
    (tmp_path / "helper.py").write_text("def fail():\n    raise SystemExit(3)\n")
    (tmp_path / "data.txt").write_text("the data\n")
    options = ["--isolation", isolation, "--id", "broken", "--env", "KEY=value-of-key", "--input", "data.txt"]
    assert run(tmp_path, "run", *options, *target).returncode == 3
    before = json.loads(run(tmp_path, "job", "broken", "--json").stdout)
    terminal = Terminal(tmp_path, environment(tmp_path), "rerun", "broken", "--shell")
    terminal.until("a shell in the environment of broken")
    terminal.until("$ ", "# ")
    if target == ["broken.py"]:
        terminal.until('the job runs: python3 "$PYTHONPATH"/broken.py')
        terminal.type('python3 "$PYTHONPATH"/broken.py; echo it ended with $?.')
        terminal.until("it ended with 3.")
    terminal.type("cat data.txt; echo KEY is $KEY.; tty >/dev/null; echo id $BLIXARD_JOB_ID.")
    terminal.until("the data")
    terminal.until("KEY is value-of-key.")
    terminal.until("id broken.")
    if target == ["broken.py"]:
        terminal.type("python3 -c 'import helper; print(helper.__name__, len(helper.__name__))'")
        terminal.until("helper 6")
    if isolation == "standard":
        terminal.type(f"ls {tmp_path}/data.txt || echo not visible $((6 * 7))")
        terminal.until("not visible 42")
    terminal.type("exit 7")
    assert terminal.close() == 7
    assert json.loads(run(tmp_path, "job", "broken", "--json").stdout) == before


@pytest.mark.vm
@pytest.mark.timeout(300)
@pytest.mark.parametrize("target", [["broken.py"], ["--", "sh", "-c", "exit 3"]])
@pytest.mark.release
def test_a_shell_in_a_machine_as_the_job_would_have(tmp_path: Path, target: list[str]) -> None:
    default_image()
    (tmp_path / "broken.py").write_text("import helper\nhelper.fail()\n")
    (tmp_path / "helper.py").write_text("def fail():\n    raise SystemExit(3)\n")
    (tmp_path / "data.txt").write_text("the data\n")
    (tmp_path / "given").mkdir()
    options = ["--isolation", "maximum", "--id", "broken", "--input", "data.txt", "--allow-write", "given"]
    assert run(tmp_path, "submit", *options, *target).returncode == 0
    terminal = Terminal(tmp_path, environment(tmp_path), "rerun", "broken", "--shell")
    terminal.until("/work$ ")
    if target == ["broken.py"]:
        terminal.type('python3 "$PYTHONPATH"/broken.py; echo it ended with $?.')
        terminal.until("it ended with 3.")
    terminal.type(f"cat data.txt; echo $BLIXARD_JOB_ID is $(id -u).; cp data.txt {tmp_path}/given/copy; exit 7")
    terminal.until("broken is 1000.")
    assert "the data" in terminal.seen
    assert terminal.close() == 7
    assert (tmp_path / "given" / "copy").read_text() == "the data\n"
    assert json.loads(run(tmp_path, "job", "broken", "--json").stdout)["state"] == "pending"


@pytest.mark.parametrize(
    ("payload", "arguments", "command"),
    [
        (CommandPayload(argv=("sh", "-c", "exit 3")), "[]", "sh -c 'exit 3'"),
        (
            FunctionPayload(function="facts:measure", bundle="b" * 64),
            '[["a b",3],{"deep":true}]',
            """python3 -c 'import facts; print(facts.measure('"'"'a b'"'"', 3, deep=True))'""",
        ),
        (FunctionPayload(function="facts:measure", bundle="b" * 64, encoding=Encoding.PICKLE), '"gASV"', None),
        (CommandPayload(argv=("echo",)), f'["{"x" * 2000}"]', None),
    ],
)
def test_the_shell_says_what_the_job_runs(payload: Payload, arguments: str, command: str | None) -> None:
    spec = JobSpec(name="job", payload=payload)
    recipe = Recipe(id="j", spec=spec, arguments=msgspec.Raw(arguments.encode()), arguments_blob=None, inputs=())
    assert rerun_command(recipe) == command


def test_what_has_no_place_for_a_shell_says_so(tmp_path: Path) -> None:
    (tmp_path / "tool.wasm").write_bytes(b"\0asm\x01\0\0\0")
    assert run(tmp_path, "submit", "--id", "wasm", "tool.wasm").returncode == 0
    terminal = Terminal(tmp_path, environment(tmp_path), "rerun", "wasm", "--shell")
    terminal.until("blixard rerun wasm")
    assert "cannot run a shell" in " ".join(terminal.seen.split())
    assert terminal.close() != 0
    said = run(tmp_path, "rerun", "wasm", "--shell")
    assert (said.returncode, "--shell requires a terminal" in said.stderr) == (2, True)


@pytest.mark.timeout(180)
def test_a_terminal_that_is_closed_ends_the_shell(tmp_path: Path) -> None:
    assert run(tmp_path, "run", "--isolation", "minimal", "--id", "one", "--", "true").returncode == 0
    terminal = Terminal(tmp_path, environment(tmp_path), "rerun", "one", "--shell")
    terminal.until("$ ", "# ")
    os.close(terminal._master)
    terminal.process.wait(PATIENCE)
