"""`blixard run -- COMMAND` with a server, started from a shell."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import own_user
from tests.support.terminal import PROGRAM, Done, Terminal, finish, read_line
from tests.waiting import until


class Bash:
    """Runs command lines next to a server."""

    def __init__(self, terminal: Terminal, url: str) -> None:
        self.terminal = terminal
        self.url = url

    def start(self, line: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a line of a shell in which `blixard` is the program."""
        environment = self.terminal.environment | {"PATH": f"{Path(PROGRAM).parent}:{os.environ['PATH']}"} | variables
        process = subprocess.Popen(
            ["bash", "-c", line], cwd=self.terminal.directory, env=environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True,
        )  # fmt: skip
        self.terminal._started.append(process)
        return process

    def run(self, line: str, **variables: str) -> Done:
        return finish(self.start(line, **variables))

    def newest(self, count: int) -> list[dict[str, object]]:
        with own_user.client(base_url=f"{self.url}/api/v1") as client:
            ids = [job["id"] for job in client.get("/jobs", params={"limit": count}).json()["jobs"]]
            return [client.get(f"/jobs/{job_id}").json() for job_id in ids]


@pytest.fixture(scope="module")
def bash(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bash]:
    terminal = Terminal(tmp_path_factory.mktemp("run"))
    terminal.write("file.txt", "one\ntwo\n")
    terminal.environment |= {"HOME": str(terminal.directory), "XDG_CONFIG_HOME": ""}
    server = terminal.start("serve", "--port", "0")
    yield Bash(terminal, read_line(server).split()[-1])
    terminal.close()


@pytest.mark.parametrize(
    ("line", "code", "out"),
    [
        ("blixard run -- true", 0, ""),
        ("blixard run -- printf 'ä\"\\\\\\n%s' $'\\t\\x01🐟'", 0, 'ä"\\\n\t\x01🐟'),
        ("blixard run -- sh -c 'echo out; echo err >&2'", 0, "out\n"),
        ("blixard run -- sh -c 'printf out; printf err >&2; exit 3'", 3, "out"),
        ("blixard run -- sh -c 'kill -9 $$'", 137, ""),
        ("blixard run -- seq 200000 | md5sum", 0, None),
        ("blixard run -- no-such-program", 127, ""),
        ("blixard run -- cd /tmp", 127, ""),
        ("blixard run -- ''", 2, ""),
        ("blixard run --", 2, ""),
        ("blixard run -- $'\\xff'", 2, ""),
        ("blixard run -- cat < file.txt", 0, "one\ntwo\n"),
        ("echo piped | blixard run -- cat", 0, "piped\n"),
        ("blixard run -- cat <&-", 0, ""),
        ("blixard run -- echo hidden >&-", 0, ""),
        ("blixard run -- echo full >/dev/full", 125, ""),
        ("blixard run -- yes | head -n 1", 0, "y\n"),
        ("blixard run -- true; blixard run -- echo second", 0, "second\n"),
        ("_BLIXARD_COMPLETE=complete_bash COMP_WORDS='blixard ru' COMP_CWORD=1 blixard run -- true", 0, None),
    ],
)
def test_exit_code_and_output(bash: Bash, line: str, code: int, out: str | None) -> None:
    done = bash.run(line)
    assert done.code == code, done
    assert out is None or done.out == out, done


@pytest.mark.parametrize(
    "variables",
    [
        {"BLIXARD_SERVER__PORT": "many"},
        {"CONFIG_FILE": "/missing.toml"},
        {"BLIXARD_SERVER": "ftp://127.0.0.1"},
        {"BLIXARD_SERVER": "http://127.0.0.1:99999"},
    ],
    ids=str,
)
def test_invalid_settings_are_refused(bash: Bash, variables: dict[str, str]) -> None:
    done = bash.run("blixard run -- echo done", **variables)
    assert (done.code, done.out) == (2, ""), done


def test_a_job_is_named_after_its_program(bash: Bash) -> None:
    assert bash.run("blixard run -- /bin/echo ö", BLIXARD_SERVER=bash.url).out == "ö\n"
    assert bash.newest(1)[0]["name"] == "echo"


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, -2), (signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_signal_cancels_the_job(bash: Bash, number: signal.Signals, code: int) -> None:
    process = bash.start("exec blixard run -- sh -c 'echo begun; exec sleep 60'")
    assert read_line(process) == "begun\n"
    process.send_signal(number)
    done = finish(process)
    assert (done.code, "cancelling job_" in done.err) == (code, True)
    assert bash.newest(1)[0]["state"] == "cancelled"


def test_a_signal_cancels_a_job_that_has_no_output_yet(bash: Bash) -> None:
    process = bash.start("exec blixard run -- sleep 60")
    until(lambda: bash.newest(1)[0]["state"] == "in_progress", "the job runs")
    process.send_signal(signal.SIGINT)
    assert finish(process).code == -signal.SIGINT
    assert bash.newest(1)[0]["state"] == "cancelled"
