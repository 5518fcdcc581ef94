"""Runs the examples of a page of the manual. ``tests/integration/test_docs.py`` describes their format."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from blixard.config import AppConfig
from tests.integration.data_dirs import make_data_dir
from tests.support.manual import Example, blocks, examples, matches
from tests.waiting import PATIENCE


class Shell:
    """Runs commands one after the other; variables and directory carry over, what runs in the background ends with
    it."""

    def __init__(self, directory: Path, port: int) -> None:
        self.port = str(port)
        self.directory = directory / "work"
        self.directory.mkdir()
        self._state = directory / "state"
        self._background: list[subprocess.Popen[bytes]] = []
        inherited = {name: os.environ[name] for name in ("LANG", "TMPDIR") if name in os.environ}
        self._environment = inherited | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
            "BLIXARD_STORAGE__DATA_DIR": str(make_data_dir(directory)),
            "BLIXARD_SERVER__PORT": self.port,
        }

    def run(self, example: Example) -> None:
        command = example.command.replace("3020", self.port)
        if "pip install " in command:
            # It is installed, as this test runs in its environment. tests/counterparts/test_distribution.py installs
            # it.
            return
        if command.endswith(" &"):
            self._start(command.removesuffix(" &"))
            return
        done = self._run(command)
        report = f"$ {command}\n{done.stdout}\n{done.stderr}\n{self._background_log()}"
        assert done.returncode == example.exit_code, f"exit code {done.returncode}\n{report}"
        expected = example.expected.replace("3020", self.port)
        assert not expected.strip() or matches(expected, done.stdout), f"{report}\nexpected:\n{expected}"

    def _run(self, command: str) -> subprocess.CompletedProcess[str]:
        keep = f'status=$?; {{ env -0; }} > {shlex.quote(str(self._state))}; exit "$status"'
        done = subprocess.run(
            ["bash", "-c", f"{command}\n{keep}"],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        pairs = (entry.partition("=") for entry in self._state.read_text().split("\0") if entry)
        self._environment = {name: value for name, _, value in pairs}
        return done

    def _start(self, command: str) -> None:
        log = self.directory.parent / f"background-{len(self._background)}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._background.append(process)
        end = time.monotonic() + PATIENCE
        while log.stat().st_size == 0:
            assert process.poll() is None, f"{command} ended without a word"
            assert time.monotonic() < end, f"{command} says nothing"
            time.sleep(0.05)

    def _background_log(self) -> str:
        return "\n".join(log.read_text() for log in sorted(self.directory.parent.glob("background-*.log")))

    def close(self) -> None:
        for process in reversed(self._background):
            process.send_signal(signal.SIGTERM)
        codes = []
        for process in reversed(self._background):
            try:
                codes.append(process.wait(PATIENCE))
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
        assert not any(codes), f"{codes}\n{self._background_log()}"


def run_examples(page: Path, directory: Path, port: int) -> None:
    """Run a page's examples in order, with a new store in ``directory``, and check their output."""
    shell = Shell(directory, port)
    try:
        for language, name, body in blocks(page):
            if name:
                (shell.directory / name).write_text(body)
            elif language == "console":
                for example in examples(body):
                    shell.run(example)
            elif language == "python":
                (shell.directory / "example.py").write_text(body)
                shell.run(Example("python example.py", 0, ""))
    finally:
        shell.close()


def load_settings_examples(pages: list[Path], directory: Path) -> None:
    """Check that each unnamed TOML block is a valid settings file."""
    bodies = [body for page in pages for language, name, body in blocks(page) if language == "toml" and not name]
    assert bodies
    for body in bodies:
        (directory / "blixard.toml").write_text(body)
        AppConfig.load_with_layers(environment={"CONFIG_FILE": "blixard.toml"}, directory=directory)
