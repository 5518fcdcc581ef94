"""No command lets text from a job, trigger or sandbox control the terminal."""

import io
import json
import os
import pty
import re
import subprocess

import httpx
import pytest

from blixard.cli.main import run_command_line
from tests.integration.serve_rig import running
from tests.support.terminal import PROGRAM
from tests.waiting import PATIENCE

HOSTILE = "\u202eA\x1b]0;title\x07\x1b[5;5H\x9b2J\u2066\x08Z"
CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
OUR_CODES = re.compile(r"\x1b\[(?:[\d;]*m|\?25[hl]|2K|1A)|\r")
"""What Rich writes for colours and the progress bar."""
JOBS = f"""
import pathlib, blixard
TEXT = {HOSTILE!r}
def fail(*words):
    blixard.current_job().progress(1, 2, TEXT)
    raise type(TEXT, (Exception,), {{}})(TEXT)
def echo(word):
    return word
def values():
    yield TEXT
def lose():
    pathlib.Path(TEXT).write_text("lost")
"""


class Stream(io.TextIOWrapper):
    def __init__(self, is_terminal):
        super().__init__(io.BytesIO(), encoding="utf-8")
        self.is_terminal = is_terminal

    def isatty(self):
        return self.is_terminal

    def text(self):
        self.flush()
        return self.buffer.getvalue().decode()


def run(*words, on_terminal=False):
    """Return standard output and standard error of a command."""
    out, error = Stream(on_terminal), Stream(on_terminal)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdout", out)
        patch.setattr("sys.stderr", error)
        patch.setattr("os.get_terminal_size", lambda *_: os.terminal_size((400, 50)))
        patch.setattr(out, "fileno", lambda: -1)
        run_command_line(words)
    return out.text(), error.text()


@pytest.fixture(scope="module", autouse=True)
def _hostile_store(tmp_path_factory):
    directory = tmp_path_factory.mktemp("text")
    (directory / "jobs.py").write_text(JOBS)
    (directory / "list.txt").write_text(f"{HOSTILE}\n")
    (directory / "bad.txt").write_text(f"{HOSTILE}\n")
    with running(directory / "data", worker=True) as server, pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        for name, value in {"BLIXARD_STORAGE__DATA_DIR": directory / "data", "TERM": "xterm", "COLUMNS": 400}.items():
            patch.setenv(name, str(value))
        run("run", "--id", "failed", "jobs.py:fail")
        run("run", "--id", "values", "jobs.py:values")
        run("run", "--id", "lost", "jobs.py:lose")
        run("run", "--id", "words", "--", "printf", "%s", HOSTILE)
        run("schedule", "add", "nightly", "--every", "1d", "--", "echo", HOSTILE)
        trigger = json.loads(run("trigger", "add", "hook", "--json", "--from", "gitlab", "--", "echo", HOSTILE)[0])
        headers = {"x-gitlab-token": trigger["secret"]}
        httpx.post(trigger["address"], json={"object_kind": HOSTILE}, headers=headers).raise_for_status()
        run("sandbox", "create", "box")
        run("sandbox", "exec", "box", "--", "touch", HOSTILE)
        yield
        server.process.terminate()
        server.end()


@pytest.mark.parametrize("on_terminal", [False, True], ids=["piped", "terminal"])
@pytest.mark.parametrize(
    "line",
    [
        *("jobs", "job failed", "job words", "job lost", "problems", "why failed", "wait failed", "wait lost"),
        *(
            "retry --dry-run --state failed",
            "events",
            "top --once",
            "stream values",
            "--verbose run --id failed jobs.py:fail",
        ),
        *("map jobs.py:echo list.txt", "map jobs.py:fail list.txt", "transaction bad.txt"),
        *("schedule list", "schedule show nightly", "trigger deliveries hook", "sandbox show box"),
    ],
)
def test_control_characters_are_shown_as_text(line, on_terminal):
    out, error = run(*line.split(), on_terminal=on_terminal)
    if line.endswith(" jobs.py:fail"):
        error = error[error.rindex("error:") :]  # The job's own output precedes our message.
    shown = OUR_CODES.sub("", out + error) if on_terminal else out + error
    assert not CONTROLS.search(shown), shown
    if on_terminal or not line.startswith("schedule"):  # Piped, these show the name instead of the command.
        assert "\\u202e" in shown, shown


def test_the_live_view_shows_control_characters_as_text():
    ours, theirs = pty.openpty()
    with subprocess.Popen([PROGRAM, "top"], stdin=theirs, stdout=theirs) as process:
        os.close(theirs)
        try:
            shown = b""
            while b"202e" not in shown and "\u202e".encode() not in shown:
                shown += os.read(ours, 65536)
            os.write(ours, b"q")
            process.wait(PATIENCE)
        finally:
            process.kill()
            os.close(ours)
    assert b"\\u202e" in shown


@pytest.mark.parametrize("on_terminal", [False, True], ids=["piped", "terminal"])
def test_the_output_of_a_job_and_json_values_are_exact(on_terminal):
    assert run("run", "--id", "words", "--", "printf", "%s", HOSTILE, on_terminal=on_terminal)[0] == HOSTILE
    assert run("logs", "words", on_terminal=on_terminal)[0] == HOSTILE
    job = run("job", "failed", "--json", on_terminal=on_terminal)[0]
    assert not CONTROLS.search(job)
    assert json.loads(job)["error"]["message"] == HOSTILE
    assert json.loads(run("stream", "values", on_terminal=on_terminal)[0]) == HOSTILE
    mapped = json.loads(run("--quiet", "map", "--json", "jobs.py:echo", "list.txt", on_terminal=on_terminal)[0])
    assert (mapped["input"], mapped["result"]) == (HOSTILE, HOSTILE)
