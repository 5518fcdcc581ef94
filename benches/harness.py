"""Runs the programs and servers of a section in a temporary directory, and stops them afterwards."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import resource
import shlex
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import httpx

from benches import environments
from benches.results import PREVIOUS, Figures, Results
from tests.ports import hold_ports
from tests.support import own_user

SLOTS = 2
TIMEOUT = 60.0
STOP_SECONDS = 10.0
Command = Sequence[str | Path]
T = TypeVar("T")


@dataclass(frozen=True)
class Process:
    popen: subprocess.Popen[bytes]
    stdout: Path
    stderr: Path

    def send(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.popen.pid, number)

    def error(self, what: str) -> RuntimeError:
        command = shlex.join(map(str, self.popen.args))  # type: ignore[arg-type]  # always a sequence
        return RuntimeError(f"{command} {what}:\n{self.stderr.read_text(errors='replace')[-2000:]}")

    def wait_until(self, find: Callable[[], T | None]) -> T:
        """Return the first true value of ``find``. Fails if the process exits first."""
        deadline = time.monotonic() + TIMEOUT
        while not (found := find()):
            if self.popen.poll() is not None or time.monotonic() > deadline:
                raise self.error("did not become ready")
            time.sleep(0.02)
        return found

    def wait_for_output(self, pattern: str) -> str:
        """Return the first group of ``pattern``, once the process has printed it."""
        return self.wait_until(lambda: re.search(pattern, self.stdout.read_text() + self.stderr.read_text()))[1]


class Bench:
    """What a section works with. The keyword arguments are the options of the command."""

    def __init__(self, directory: Path, *, quick: bool, only: str, turns: int | None, compare: bool) -> None:
        self.directory = directory
        self.results = Results()
        self.compare = compare
        self._quick = quick
        self._only = only
        self._turns = turns
        self._numbers = itertools.count()
        self._data_dirs: dict[Path, Path] = {}
        directory.chmod(0o755)  # PostgreSQL may run as another user
        # Outside the checkout, Blixard neither reads its settings nor uploads its files.
        for folder in ("programs", "peers"):
            shutil.copytree(Path(__file__).parent / folder, directory / folder)

    def size(self, full: int, quick: int) -> int:
        return quick if self._quick else full

    def install_versions(self) -> dict[str, Path]:
        """Return the environments of Blixard to measure, by the suffix that their cases' names must have."""
        versions = {"": environments.checkout()}
        if self.compare:
            versions[PREVIOUS] = environments.release()
        return versions

    def measure(self, cases: Mapping[str, Callable[[], Figures | None]], *, turns: int, seconds: float) -> Results:
        selected = {name: case for name, case in cases.items() if re.search(self._only, name)}
        self.results.measure(selected, turns=self._turns or self.size(turns, 1), seconds=seconds)
        return self.results

    def measure_once(self, cases: Mapping[str, Callable[[], Figures | None]]) -> Results:
        """Measure cases that cannot be repeated, whatever ``--turns`` says."""
        self._turns = 1
        return self.measure(cases, turns=1, seconds=0)

    def new_directory(self) -> Path:
        directory = self.directory / str(next(self._numbers))
        directory.mkdir(mode=0o700)
        return directory

    @contextlib.contextmanager
    def start(self, command: Command, env: Mapping[str, str] | None = None, **options: Any) -> Iterator[Process]:
        """Start a program in its own session, and stop it at the end. ``options`` are those of ``Popen``."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("BLIXARD_", "PYTHON"))}
        stdout, stderr = (self.directory / f"{next(self._numbers)}.log" for _ in range(2))
        with stdout.open("wb") as out, stderr.open("wb") as err:
            popen = subprocess.Popen(
                command,
                env={**inherited, "BLIXARD_WORKER__SLOTS": str(SLOTS), **(env or {})},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
                **{"cwd": self.directory / "programs", **options},
            )
        process = Process(popen, stdout, stderr)
        try:
            yield process
        finally:
            if popen.poll() != 0:
                process.send(signal.SIGTERM)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    popen.wait(STOP_SECONDS)
                process.send(signal.SIGKILL)
                popen.wait()

    def run(
        self, command: Command, env: Mapping[str, str] | None = None, timeout: float = TIMEOUT, **options: Any
    ) -> tuple[str, Figures]:
        """Run a program. Return its output, its duration, and the CPU time of the processes that it waited for."""
        started, cpu = time.perf_counter(), _cpu_seconds()
        with self.start(command, env, **options) as process:
            # Popen.wait(timeout) polls, which would add up to 50 ms to the measurement.
            timer = threading.Timer(timeout, process.send, [signal.SIGKILL])
            timer.start()
            try:
                code = process.popen.wait()
            finally:
                timer.cancel()
            seconds = time.perf_counter() - started
        if code:
            raise process.error(f"exited with {code} after {seconds:.0f} s")
        return process.stdout.read_text(), {"s": seconds, "CPU s": _cpu_seconds() - cpu}

    def embedded(self, venv: Path) -> dict[str, str]:
        """Return the variables that select a data directory without a server, in which one job has already run."""
        is_new = venv not in self._data_dirs
        if is_new:
            self._data_dirs[venv] = self.new_directory()
        env = {"BLIXARD_STORAGE__DATA_DIR": str(self._data_dirs[venv])}
        if is_new:
            self.run([venv / "bin/blixard", "run", "--", "true"], env)
        return env

    @contextlib.contextmanager
    def serve(self, venv: Path, *options: str, env: Mapping[str, str] | None = None) -> Iterator[Server]:
        """Start ``blixard serve``, by default with a new data directory."""
        env = {"BLIXARD_STORAGE__DATA_DIR": str(self.new_directory()), **(env or {})}
        with self.start([venv / "bin/blixard", "serve", "--port", "0", *options], env) as process:
            yield Server(process.popen.pid, process.wait_for_output(r"(http://[\d.]+:\d+)\D"), env)

    @contextlib.contextmanager
    def cluster(self, venv: Path) -> Iterator[Cluster]:
        """Start three nodes without workers."""
        command: Command = [venv / "bin/blixard", "cluster", "dev", "--no-worker", "--json"]
        with (
            hold_ports() as port,
            self.start([*command, "--data-dir", self.new_directory(), "--port", str(port)]) as process,
        ):
            yield Cluster(process, json.loads(process.wait_for_output(r'(\{"nodes".*)\n'))["nodes"])

    def map(
        self,
        venv: Path,
        function: str,
        expected: Mapping[str, object],
        *options: str,
        env: Mapping[str, str] | None = None,
    ) -> Figures:
        """Time ``blixard map`` over the keys of ``expected``, whose values are the correct results."""
        command: Command = [venv / "bin/blixard", "map", "--fresh", *options, function, self.write_list(expected)]
        output, figures = self.run(command, env or self.embedded(venv))
        check_lines(output, expected)
        return {"jobs/s": len(expected) / figures["s"], **figures}

    def write_list(self, expected: Mapping[str, object]) -> Path:
        path = self.directory / "inputs.txt"
        path.write_text("".join(f"{line}\n" for line in expected))
        return path


@dataclass(frozen=True)
class Server:
    pid: int
    url: str
    env: Mapping[str, str]
    """Makes commands use the server's data directory, and thus the server."""

    def connect(self, path: str = "") -> httpx.Client:
        """Return an HTTP client with a new token, for the URLs below ``path``."""
        headers = {"Authorization": f"Bearer {own_user.create_token(self.url)}"}
        return httpx.Client(base_url=self.url + path, headers=headers, timeout=TIMEOUT, trust_env=False)


@dataclass(frozen=True)
class Cluster:
    process: Process
    nodes: list[dict[str, Any]]
    """As ``blixard cluster dev --json`` prints them."""

    def find_leader(self, client: httpx.Client) -> dict[str, Any]:
        """Wait until all nodes take part, and return the leader."""

        def poll() -> int | None:
            status = client.get(f"{self.nodes[0]['url']}/api/v1/cluster").raise_for_status().json()
            return None if status["is_degraded"] else status["leader"]

        leader = self.process.wait_until(poll)
        return next(node for node in self.nodes if node["id"] == leader)

    def kill(self) -> None:
        """Kill the nodes, since a graceful stop takes ten seconds."""
        for node in self.nodes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(node["pid"], signal.SIGKILL)


def _cpu_seconds() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def check(found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"wrong result: expected {expected!r:.200}, got {found!r:.200}")


def check_lines(output: str, expected: Mapping[str, object]) -> None:
    """Check output that has one line per job, with its input, a tab and its result."""
    check(sorted(output.splitlines()), sorted(f"{line}\t{result}" for line, result in expected.items()))


def lengths(count: int) -> dict[str, int]:
    """Return inputs and results for ``empty.py:length``."""
    return {str(number): len(str(number)) for number in range(count)}


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])
