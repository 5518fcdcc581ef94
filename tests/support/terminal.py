"""Runs the command line in a subprocess, as a user would."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from tests.integration.data_dirs import make_data_dir
from tests.waiting import PATIENCE

PROGRAM = str(Path(sys.executable).parent / "blixard")


class Done(msgspec.Struct, frozen=True):
    code: int
    out: str
    err: str


class Terminal:
    """Starts the program in a directory with its own data directory, and leaves no process behind."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith(("BLIXARD_", "CONFIG_FILE"))}
        self.environment["BLIXARD_STORAGE__DATA_DIR"] = str(make_data_dir(directory))
        self._started: list[subprocess.Popen[bytes]] = []

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def start(self, *arguments: str, out: int = subprocess.PIPE, err: int = subprocess.PIPE) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [PROGRAM, *arguments], cwd=self.directory, env=self.environment, stdin=subprocess.DEVNULL,
            stdout=out, stderr=err, start_new_session=True,
        )  # fmt: skip
        self._started.append(process)
        return process

    def run(self, *arguments: str) -> Done:
        return finish(self.start(*arguments))

    def jobs(self, *arguments: str) -> list[dict[str, object]]:
        listed = self.run("jobs", "--json", "--limit", "1000", *arguments).out
        return msgspec.json.decode(listed, type=list[dict[str, object]])

    def close(self) -> None:
        for process in self._started:
            if process.poll() is None:
                process.kill()
            process.communicate()


def finish(process: subprocess.Popen[bytes]) -> Done:
    out, err = process.communicate(timeout=PATIENCE)
    return Done(process.returncode, out.decode(), err.decode())


def read_line(process: subprocess.Popen[bytes]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().decode()


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path)
    yield terminal
    terminal.close()


SCRIPT = """
import sys
print("out", *sys.argv[1:])
print("err", file=sys.stderr)
sys.exit(int(sys.argv[1]))
"""
LOOP = """
import time
print("started", flush=True)
while True:
    time.sleep(0.05)
"""


def serve(terminal: Terminal, *options: str) -> tuple[subprocess.Popen[bytes], str]:
    process = terminal.start("serve", "--port", "0", *options)
    line = read_line(process)
    assert line.startswith("listening on http://127.0.0.1:"), (line, process.poll())
    return process, line.split()[-1]
