"""A real server process for tests: `serve` as the shipped command runs it, with a worker that does nothing unless asked
otherwise.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from tests.waiting import PATIENCE

IDLE_WORKER = (sys.executable, "-c", "import sys, signal; signal.signal(15, lambda *a: sys.exit(0)); sys.stdin.read()")


@dataclass
class Running:
    """A started server. ``ready`` is what it said of itself."""

    process: subprocess.Popen[str]
    url: str
    socket: Path

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def end(self) -> int:
        """Wait for its end and return the exit code."""
        return self.process.wait(PATIENCE)


def command(
    data_dir: Path,
    server: Mapping[str, object] | None = None,
    *,
    worker: bool = False,
    others: Mapping[str, object] | None = None,
    program: str = "tests.integration.serve_rig",
) -> list[str]:
    """``server`` are its settings, ``others`` those of other sections. ``program``: a module that runs ``main`` in its
    own way.
    """
    sections = {"storage": {"data_dir": str(data_dir)}, "server": {"port": 0, **(server or {})}, **(others or {})}
    options = {"settings": sections}
    return [sys.executable, "-m", program, json.dumps({**options, "worker": worker})]


@contextlib.contextmanager
def running(
    data_dir: Path,
    server: Mapping[str, object] | None = None,
    *,
    worker: bool = False,
    others: Mapping[str, object] | None = None,
    program: str = "tests.integration.serve_rig",
    uid: int | None = None,
    python: str | Path = sys.executable,
) -> Iterator[Running]:
    """Start a server and wait until it listens; kill it at the end if it still runs. Only root can choose a ``uid``."""
    _, *arguments = command(data_dir, server, worker=worker, others=others, program=program)
    as_user = [] if uid is None else ["-m", "tests.integration.ordinary_user", str(uid)]
    # The server runs this module, and its Python may lack pytest and psutil.
    from tests.migrated_store import prepare_data_dir
    from tests.support.processes import started

    if uid is None and python == sys.executable:
        prepare_data_dir(data_dir)
    with started([python, *as_user, *arguments], env={**os.environ, "PYTHONUNBUFFERED": "1"}) as (process, line):
        said = json.loads(line)
        yield Running(process, said["url"], Path(said["socket"]))


def main() -> int:
    gc.set_threshold(50_000)  # As in the shipped command, where it saves a quarter of the startup time.
    from blixard.config.settings import Settings
    from blixard.errors import BlixardError
    from blixard.execution.worker.processes.program_config import build_program_config
    from blixard.server.api.local_worker import LocalWorker
    from blixard.server.api.serve import run_server
    from blixard.server.api.server import BoundAddresses, Server
    from blixard.telemetry import configure_logging

    options = json.loads(sys.argv[1])
    settings = Settings.model_validate(options["settings"])
    configure_logging("warning", "json")
    idle = LocalWorker(build_program_config(settings), grace_seconds=5, command=IDLE_WORKER)
    server = Server(settings, worker=None if options["worker"] else idle)

    def ready(listening: BoundAddresses) -> None:
        print(msgspec.json.encode(listening, enc_hook=str).decode(), flush=True)

    try:
        return run_server(settings, ready, server=server)
    except BlixardError as error:
        sys.stderr.write(f"error: {error.message}\nhint: {error.hint}\n")
        return 2


if __name__ == "__main__":
    sys.exit(main())
