"""One host of the fault tests: its server, its data directory and its log."""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import apsw
import msgspec

from blixard.core.cluster.identity import load_identity
from blixard.core.storage.hiqlite.disk import DATABASE
from tests.cluster.jobs.door import Gone, Refused
from tests.cluster.network import Network
from tests.cluster.nodes import NodeGone, PipedProcess, RemoteError
from tests.waiting import PATIENCE

DOOR_SECONDS = 5.0
"""How long a client waits for an answer before it asks at another node."""


class Machine(PipedProcess):
    """One node on its own machine. Also the door to its services. ``host`` stays when the node's number changes."""

    def __init__(self, host: int, directory: Path, network: Network, options: dict[str, Any]) -> None:
        super().__init__(f"host {host}", directory / f"host-{host}.log")
        self.host = host
        self.data_dir = Path(options["settings"]["storage.data_dir"])
        self.store = self.data_dir / "store"
        self.options = options
        self._network = network
        self.previous_release: Path | None = None
        """A directory with the previous release's package, if the node starts with that."""
        self.is_paused = False
        self.has_small_disk = False
        self.forbidden: dict[str, int] = {}
        """Texts that must not appear in the log, each from an offset on."""

    @property
    def node_id(self) -> int | None:
        identity = load_identity(self.data_dir)
        return identity and identity.node_id

    @property
    def is_quarantined(self) -> bool:
        return (self.store / "diverged").exists()

    def _command(self) -> list[str]:
        options = msgspec.json.encode(self.options)
        release = ["env", f"PYTHONPATH={self.previous_release}"] if self.previous_release else []
        program = [sys.executable, "-m", "tests.cluster.jobs.node_program", options.decode()]
        return [*self._network.command(self.host), *release, *program]

    async def call(self, operation: str, **arguments: object) -> Any:  # Any: see Door
        seconds = PATIENCE if operation in {"read", "write", "view", "alerts", "remove"} else DOOR_SECONDS
        if not self.is_ready:
            raise Gone(operation)
        try:
            return await self.ask(operation, seconds=seconds, **arguments)
        except RemoteError as error:
            raise Refused(error.code, str(error)) from None
        except (NodeGone, TimeoutError, ConnectionError):
            raise Gone(operation) from None

    async def try_call(self, operation: str, **arguments: object) -> Any:
        """Return the result of a call, or None if it fails."""
        with contextlib.suppress(Gone, Refused):
            return await self.call(operation, **arguments)
        return None

    def pause(self) -> None:
        self.send(signal.SIGSTOP)
        self.is_paused = True

    def resume(self) -> None:
        self.send(signal.SIGCONT)
        self.is_paused = False

    def forbid(self, text: str) -> None:
        """Make it a fault if the node logs this text from now on."""
        self.forbidden.setdefault(text, len(self.log))

    def find_forbidden(self) -> list[str]:
        log = self.log
        return [
            f"{self.name}: {line}"
            for text, offset in self.forbidden.items()
            for line in log[offset:].splitlines()
            if text in line
        ]

    def erase(self, pattern: str) -> None:
        paths = list(self.data_dir.glob(pattern))
        assert paths, f"{self.name} has no {pattern}"
        for path in paths:
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def open_replica(self) -> apsw.Connection:
        """Return a connection in a transaction, which sees the node's database as it is now."""
        connection = apsw.Connection(str(self.store / DATABASE), flags=apsw.SQLITE_OPEN_READONLY)
        connection.set_busy_timeout(int(PATIENCE * 1000))
        connection.execute("BEGIN; SELECT count(*) FROM _blixard_commits").fetchall()
        return connection

    def query(self, sql: str) -> Any:
        """Read one value from the node's database file."""
        with contextlib.closing(self.open_replica()) as replica:
            return replica.execute(sql).get

    def read_commit(self) -> int:
        return self.query("SELECT commit_number FROM _blixard_commits")


def digest_tables(replica: apsw.Connection) -> dict[str, str]:
    """Return a digest of every table, except for the engine's private one, which is not the same on all nodes."""
    digests = {}
    for (name,) in replica.execute("SELECT name FROM sqlite_schema WHERE type = 'table' AND name <> '_metadata'"):
        rows = sorted(map(repr, replica.execute(f"SELECT * FROM {name}")))
        digests[name] = hashlib.sha256("".join(rows).encode()).hexdigest()
    return digests
