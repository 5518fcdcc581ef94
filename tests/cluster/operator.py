"""A person at the command line of some machines, each a loopback address with a data directory of its own."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.core.cluster.addresses import DEFAULT_HTTP_PORT
from tests.cluster.addresses import pick_host
from tests.support.processes import Daemon, run

COMMAND_SECONDS = 120.0


class Machine(Daemon):
    """One data directory, its commands, and its server while it runs."""

    def __init__(self, directory: Path, name: str, *, patience: float = COMMAND_SECONDS) -> None:
        super().__init__(directory / f"{name}.log")
        self.host = pick_host()
        self.data_dir = directory / name
        self.url = f"http://{self.host}:{DEFAULT_HTTP_PORT}"
        self._patience = patience

    @property
    def place(self) -> list[str]:
        """The options that say where it is."""
        return ["--address", self.host]

    async def call(self, *words: str, code: int = 0) -> str:
        """Run one command, expect its exit code, and return what it printed: its result, or in case of an error the
        error.
        """
        ended, out, err = await self._run(*words)
        assert ended == code, (words, out, err)
        return out if code in (0, 1) and out else err

    async def _run(self, *words: str) -> tuple[int | None, str, str]:
        return await run(program(self.data_dir, *words), timeout=self._patience)

    # Any: what a command prints as JSON is the test's affair.
    async def ask(self, *words: str, code: int = 0) -> Any:
        return json.loads(await self.call(*words, "--json", code=code))

    async def see(self, is_so: Callable[[Any], object], *words: str, code: int = 0) -> Any:
        """Ask until it is so: a new node has its vote a moment later, and one that is slow to answer for once counts as
        away.
        """
        deadline = time.monotonic() + self._patience
        while True:
            ended, out, err = await self._run(*words, "--json")
            if ended == code and is_so(answer := json.loads(out)):
                return answer
            assert time.monotonic() < deadline, (words, ended, out, err)

    async def serve(self, *options: str) -> None:
        """Start `blixard serve` without a worker, and wait until it listens."""
        await self.spawn(
            program(self.data_dir, "serve", "--no-worker", *options), ready="listening on", patience=self._patience
        )

    async def work(self, url: str) -> None:
        """Start a worker for a server."""
        await self.spawn(program(self.data_dir, "worker", "--server", url, "--slots", "4"))

    def connect(self) -> HttpClient:
        return HttpClient(ServerAddress(url=self.url))


async def form_cluster(machines: list[Machine], *options: str) -> None:
    """Make a cluster of three machines, and wait until all vote. ``options`` are for `cluster init`."""
    first, *others = machines
    made = await first.ask("cluster", "init", "--name", "test", *first.place, *options)
    await first.serve()
    for machine in others:
        await machine.call("cluster", "join", made["join_token"]["token"], *machine.place)
    await asyncio.gather(*(machine.serve() for machine in others))
    await first.see(lambda view: view["tolerates"] == 1, "cluster", "status")


def program(data_dir: Path, *words: str) -> list[str]:
    return [sys.executable, "-m", "blixard", "--data-dir", str(data_dir), *words]
