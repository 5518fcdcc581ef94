"""Runs the host tools that build an image, with a timeout, and keeps the tail of their output for errors."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO

from blixard.errors import NotSupportedHere, Unavailable

TOOL_SECONDS = 900.0
"""Default timeout: longer than any build on a slow host, so it only catches hung tools."""
MAX_TAIL_BYTES = 64 * 1024
_POLL_INTERVAL = 0.01
"""Short, because ``Popen.wait`` notices an exit up to half of this late, and every new sandbox waits for mke2fs."""
_TERMINATE_TIMEOUT = 10.0
_SBIN = "/usr/local/sbin:/usr/sbin:/sbin"
"""Where mke2fs is installed; not on every user's PATH."""


class ToolFailed(Exception):
    """A tool exited with an error. ``output`` is the tail of its output."""

    def __init__(self, program: str, code: int, output: str) -> None:
        super().__init__(f"{program} ended with exit code {code}")
        self.program, self.code, self.output = program, code, output


class BuildStopped(Unavailable):
    """The build was cancelled and its partial results were removed."""


class Tools:
    """Runs the tools of one build. Setting any of the events kills running tools and any started later."""

    def __init__(self, *stops: threading.Event) -> None:
        self._stops = stops

    def run(
        self,
        argv: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        directory: Path | None = None,
        watch: Callable[[str], None] = lambda _: None,
        seconds: float = TOOL_SECONDS,
    ) -> str:
        """Run a tool to completion and return the tail of its output. ``watch`` is called with each line.

        The tool and its children are killed on timeout, when the build is stopped, or when this call is interrupted.
        Raises ``ToolFailed``, ``NotSupportedHere`` (not installed), ``Unavailable`` (timeout) or ``BuildStopped``.
        """
        with tempfile.TemporaryFile() as log:
            process = self._start(argv, log, env, directory)
            try:
                self._wait(process, _LogFollower(log, watch), seconds)
            finally:
                _terminate_group(process)
            output = _tail(log)
        if process.returncode != 0:
            raise ToolFailed(Path(argv[0]).name, process.returncode, output)
        return output

    def _start(
        self, argv: Sequence[str], log: IO[bytes], env: Mapping[str, str] | None, directory: Path | None
    ) -> subprocess.Popen[bytes]:
        try:
            return subprocess.Popen(
                [find_program(argv[0]), *argv[1:]],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=_build_environment(env),
                cwd=directory,
                process_group=0,
            )
        except FileNotFoundError as error:
            raise NotSupportedHere(
                f"{argv[0]} is not installed", hint="run `blixard doctor` to see how to install it"
            ) from error

    def _wait(self, process: subprocess.Popen[bytes], lines: _LogFollower, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while True:
            try:
                process.wait(_POLL_INTERVAL)
            except subprocess.TimeoutExpired:
                lines.poll()
            else:
                return lines.poll()
            if any(stop.is_set() for stop in self._stops):
                raise BuildStopped("the build was stopped")
            if time.monotonic() > deadline:
                raise Unavailable(f"{process.args[0]!r} did not finish within {seconds:.0f} s")  # type: ignore[index]  # always a list


class _LogFollower:
    """Follows a log file and passes each new complete line to a callback."""

    def __init__(self, log: IO[bytes], watch: Callable[[str], None]) -> None:
        self._log, self._watch, self._offset = log.fileno(), watch, 0

    def poll(self) -> None:
        data = os.pread(self._log, MAX_TAIL_BYTES, self._offset)
        complete = data[: data.rfind(b"\n") + 1] if len(data) < MAX_TAIL_BYTES else data
        self._offset += len(complete)
        for line in complete.decode("utf-8", "replace").splitlines():
            self._watch(line)


def find_program(name: str) -> str:
    """Return a program's path, also searching the sbin directories, or ``name`` itself if it is not found."""
    return shutil.which(name, path=_search_path()) or name


def _search_path() -> str:
    return f"{os.environ.get('PATH', '/usr/bin:/bin')}:{_SBIN}"


def _build_environment(env: Mapping[str, str] | None) -> dict[str, str]:
    # The output is parsed, so it must be in English.
    return {**os.environ, "PATH": _search_path(), "LC_ALL": "C.UTF-8", "LANGUAGE": "C", **(env or {})}


def _terminate_group(process: subprocess.Popen[bytes]) -> None:
    """Terminate a tool and its children. SIGTERM comes first, so that mmdebstrap can clean up."""
    if process.poll() is not None:
        return
    os.killpg(process.pid, signal.SIGTERM)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_TERMINATE_TIMEOUT)
    with contextlib.suppress(ProcessLookupError):  # children may outlive the tool or ignore SIGTERM
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _tail(log: IO[bytes]) -> str:
    size = os.fstat(log.fileno()).st_size
    return os.pread(log.fileno(), MAX_TAIL_BYTES, max(0, size - MAX_TAIL_BYTES)).decode("utf-8", "replace")
