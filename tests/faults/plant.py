"""Servers, workers and commands of the shipped program as processes that tests kill, pause and look after."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

import psutil

from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.client.links.outage import GIVE_UP_SECONDS
from tests.ports import hold_ports
from tests.support.processes import ProcessTree, answers, stop
from tests.waiting import until

PROGRAM = str(Path(sys.executable).parent / "blixard")


class Plant:
    """All processes of one test. Whatever they leave behind becomes our child, so that nothing gets out of sight."""

    def __init__(self, directory: Path, port: int, **settings: object) -> None:
        """``settings`` are variables without their prefix, such as ``leases__duration="2s"``. The ports after ``port``
        are free, too.
        """
        self.directory = directory
        self.data_dir = directory / "data"
        self.port = port
        self.url = f"http://127.0.0.1:{self.port}"
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith(("BLIXARD_", "CONFIG_FILE"))}
        self.environment["BLIXARD_STORAGE__DATA_DIR"] = str(self.data_dir)
        self.environment |= {f"BLIXARD_{name.upper()}": str(value) for name, value in settings.items()}
        self._processes = ProcessTree()
        self._clients: list[Client] = []

    def start(self, *arguments: str, name: str, **settings: object) -> subprocess.Popen[bytes]:
        """Start the program. Its standard error goes to a file of the ``name``."""
        return self.launch([PROGRAM, *arguments], name, **settings)

    def launch(self, command: Sequence[str], name: str, **settings: object) -> subprocess.Popen[bytes]:
        """Start any command in the same way."""
        more = {f"BLIXARD_{key.upper()}": str(value) for key, value in settings.items()}
        with self._output(name, "err") as err, self._output(name, "out") as out:
            return self._processes.start(
                command, cwd=self.directory, env=self.environment | more, stdout=out, stderr=err
            )

    def _output(self, name: str, kind: str) -> BinaryIO:
        number = len(self._processes.started)
        return (self.directory / f"{number:03}-{name}.{kind}").open("wb")

    def serve(self, *options: str, **settings: object) -> subprocess.Popen[bytes]:
        """Start the server and wait until it answers."""
        process = self.start("serve", "--port", str(self.port), *options, name="serve", **settings)
        until(lambda: self.answers() or process.poll() is not None, "the server answers")
        assert process.poll() is None, self.said()
        return process

    def work(self, name: str, **settings: object) -> subprocess.Popen[bytes]:
        """Start a worker for the server, with a data directory of its own: it could be on another machine."""
        elsewhere = {"storage__data_dir": self.directory / f"worker-{name}", "worker__name": name}
        return self.start("worker", "--server", self.url, name=name, **(elsewhere | settings))

    def answers(self) -> bool:
        return answers(self.port)

    def client(self, *, patience: float = GIVE_UP_SECONDS, token: str = "") -> Client:
        """Return a client that asks a server which is away again for ``patience`` seconds."""
        client = Client(lambda: HttpClient(ServerAddress(url=self.url, token=token, retry_window=patience)))
        self._clients.append(client)
        return client

    def said(self) -> str:
        """Return all that our programs wrote to standard error."""
        return "\n".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(self.directory.glob("*.err")))

    def stop(self, process: subprocess.Popen[bytes]) -> int:
        """Ask it to end and return its exit code."""
        return stop(process)

    def left_behind(self) -> list[psutil.Process]:
        """Return the living processes that our programs have left."""
        return self._processes.alive()

    def check_nothing_left(self) -> None:
        until(lambda: not self.left_behind(), "no process of ours is left", patience=30.0)

    def check_no_traceback(self) -> None:
        assert "Traceback" not in self.said(), self.said()

    def close(self) -> None:
        for client in self._clients:
            client.close()
        self._processes.close()


@contextlib.contextmanager
def plant(directory: Path, **settings: object) -> Iterator[Plant]:
    """Yield a plant; show what its programs said if the test fails, and end them all."""
    with hold_ports() as port:
        made = Plant(directory, port, **settings)
        try:
            yield made
        except BaseException:
            sys.stderr.write(made.said()[-20_000:])
            raise
        finally:
            made.close()
