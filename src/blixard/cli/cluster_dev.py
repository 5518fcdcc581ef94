"""A local cluster for experiments and tests, made of real `blixard serve` processes on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from blixard.core.cluster.addresses import default_ports
from blixard.core.cluster.bootstrap import BootstrapPlan, bootstrap_cluster
from blixard.core.cluster.identity import ClusterIdentity, load_identity
from blixard.core.cluster.join_token import parse_token
from blixard.core.cluster.joining import JoinPlan, join_cluster
from blixard.core.services.clock import SystemClock
from blixard.errors import ConfigError, Conflict, StoreUnavailable
from blixard.protocol.cluster import CreateJoinTokenRequest, NodeAddresses
from blixard.system.filesystem import make_private_directory
from blixard.system.locks import FileLock
lazy from blixard.client.http import HttpClient
lazy from blixard.client.links.http_link import ServerAddress

HOST = "127.0.0.1"
PORT_STEP = 10
START_SECONDS = 90.0
STOP_SECONDS = 45.0
"""Shutdown timeout for a node. The node needs up to ten seconds, and its worker may first finish running jobs."""
CATCH_UP_SECONDS = 20.0
CATCH_UP_POLL_SECONDS = 0.1
LOG_TAIL_LINES = 3
EXIT_ALL_NODES_EXITED = 1
EXIT_INTERRUPTED = 130
LOCK_NAME = "dev.lock"
_DIE_WITH_PARENT = (
    "import os, signal, sys; from blixard.execution.backends.sandbox.kernel import die_with_parent; "
    "die_with_parent(signal.SIGTERM, int(sys.argv[1])); os.execv(sys.executable, [sys.executable, *sys.argv[2:]])"
)
"""Wrapper that makes the kernel terminate a node when this process exits, even if it is killed."""
Reporter = Callable[[str], None]


class DevNode(msgspec.Struct, frozen=True, kw_only=True):
    """A running node."""

    id: int
    url: str
    data_dir: str
    log: str
    pid: int


def _format_log_line(line: str) -> str:
    with contextlib.suppress(msgspec.DecodeError):
        entry = msgspec.json.decode(line, type=dict[str, object])
        return "; ".join(str(value) for key in ("event", "error", "hint") if (value := entry.get(key)))
    return line.strip()


class _NodeProcess:
    """One `blixard serve` process."""

    def __init__(self, identity: ClusterIdentity, data_dir: Path, log: Path, options: Sequence[str]) -> None:
        self.identity = identity
        self._data_dir = data_dir
        self._log = log
        self._options = options
        self._process: asyncio.subprocess.Process | None = None
        self._reading: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()

    @property
    def view(self) -> DevNode:
        assert self._process is not None
        return DevNode(
            id=self.identity.node_id,
            url=self.identity.url,
            data_dir=str(self._data_dir),
            log=str(self._log),
            pid=self._process.pid,
        )

    async def launch(self) -> None:
        serve = ["-P", "-m", "blixard", "--data-dir", str(self._data_dir), "serve", *self._options]
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-c", _DIE_WITH_PARENT, str(os.getpid()), *serve),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # Ctrl-C must reach only this process, which stops the nodes gracefully.
            )
        self._reading = asyncio.create_task(self._read(self._process), name=f"node-{self.identity.node_id}")

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        while line := await process.stdout.readline():
            if line.startswith(b"listening on"):
                self._ready.set()
        await process.wait()

    async def wait_ready(self) -> None:
        """Wait until the node is listening. Raises ``StoreUnavailable`` if it exits or times out."""
        assert self._reading is not None
        ready = asyncio.create_task(self._ready.wait())
        try:
            await asyncio.wait({ready, self._reading}, timeout=START_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            ready.cancel()
        if not self._ready.is_set():
            number = self.identity.node_id
            raise StoreUnavailable(f"node {number} did not start: {self.log_tail()}", hint=f"see the log: {self._log}")

    async def wait_exit(self) -> str:
        """Wait for the node to exit and return a description of how it exited."""
        assert self._process is not None
        assert self._reading is not None
        await asyncio.wait({self._reading})
        code = self._process.returncode or 0
        how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited with code {code}"
        detail = f": {self.log_tail()}" if code > 0 else ""
        return f"node {self.identity.node_id} ({self.identity.url}) {how}{detail}"

    def log_tail(self) -> str:
        with contextlib.suppress(OSError), self._log.open(errors="replace") as log:
            return (
                " / ".join(_format_log_line(line) for line in deque(log, LOG_TAIL_LINES) if line.strip()) or "no output"
            )
        return "no output"

    def send(self, number: signal.Signals) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, number)  # Process.send_signal can reap the child before the event loop does.

    async def stop(self, kill_now: asyncio.Event) -> None:
        """Stop the node gracefully, and kill it if that times out or ``kill_now`` is set."""
        if self._reading is None:
            return
        self.send(signal.SIGTERM)
        killed = asyncio.create_task(kill_now.wait())
        try:
            await asyncio.wait({self._reading, killed}, timeout=STOP_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            killed.cancel()
        self.send(signal.SIGKILL)
        await asyncio.wait({self._reading})


class DevCluster:
    """A cluster whose nodes keep their data under one directory.

    ``run`` starts the nodes, reusing existing data, and waits for them to exit. ``report`` is called when a node exits,
    and ``progress`` with messages about slow steps.
    """

    def __init__(
        self, directory: Path, count: int, *, port: int, options: Sequence[str], report: Reporter, progress: Reporter
    ) -> None:
        self._directory = directory
        self._count = count
        self._port = port
        self._options = options
        self._report = report
        self._progress = progress
        self._processes: list[_NodeProcess] = []
        self._stopping = asyncio.Event()
        self._kill_now = asyncio.Event()

    def handle_signal(self) -> None:
        """Handle a signal: the first stops the nodes gracefully and the second kills them."""
        (self._kill_now if self._stopping.is_set() else self._stopping).set()

    async def run(self, on_ready: Callable[[list[DevNode]], None]) -> int:
        """Run the nodes and return the exit code.

        Raises ``StoreUnavailable`` if a node does not start, and ``Conflict`` if the directory is in use or holds more
        nodes than requested.
        """
        make_private_directory(self._directory)
        lock = FileLock.acquire(self._directory / LOCK_NAME, f"pid {os.getpid()}")
        try:
            return await self._run(on_ready)
        finally:
            await asyncio.gather(*(process.stop(self._kill_now) for process in self._processes))
            lock.release(remove=True)

    async def _run(self, on_ready: Callable[[list[DevNode]], None]) -> int:
        starting = asyncio.create_task(self._start(), name="start")
        stopped = asyncio.create_task(self._stopping.wait(), name="stopped")
        tasks = [starting, stopped]
        try:
            await asyncio.wait({starting, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if not starting.done():
                return EXIT_INTERRUPTED
            starting.result()
            on_ready([process.view for process in self._processes])
            watching = asyncio.create_task(self._watch(), name="watch")
            tasks.append(watching)
            await asyncio.wait({watching, stopped}, return_when=asyncio.FIRST_COMPLETED)
            return 0 if self._stopping.is_set() else EXIT_ALL_NODES_EXITED
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _watch(self) -> bool:
        """Report each node's exit until none is left."""
        exits = [asyncio.create_task(process.wait_exit()) for process in self._processes]
        try:
            for left, next_exit in zip(range(len(exits) - 1, -1, -1), asyncio.as_completed(exits), strict=True):
                description = await next_exit
                rest = f"{left} of {len(exits)} nodes still running" if left else "no nodes are running"
                self._report(f"{description}; {rest}")
        finally:
            for task in exits:
                task.cancel()
        return True

    async def _start(self) -> bool:
        found = self._find_existing_nodes()
        if not found:
            self._progress(f"creating a cluster of {self._count} nodes in {self._directory}")
            await self._bootstrap()
            found = [self._node_dir(1)]
        await asyncio.gather(*map(self._launch, found))
        for number in range(len(found) + 1, self._count + 1):
            await self._join(number, found[0])
            await self._launch(self._node_dir(number))
        if self._count > len(found):
            await self._wait_for_catch_up(found[0])
        return True

    def _find_existing_nodes(self) -> list[Path]:
        """Return the data directories of the existing nodes. Raises ``Conflict`` if there are too many."""
        found = [path for path in sorted(self._directory.glob("node-*")) if load_identity(path) is not None]
        if len(found) > self._count:
            raise Conflict(
                f"{self._directory} has {len(found)} nodes, but --nodes is {self._count}",
                hint=f"use --nodes {len(found)}, or choose another directory",
            )
        return found

    def _node_dir(self, number: int) -> Path:
        return self._directory / f"node-{number}"

    async def _launch(self, data_dir: Path) -> None:
        identity = load_identity(data_dir)
        assert identity is not None
        process = _NodeProcess(identity, data_dir, self._directory / f"{data_dir.name}.log", self._options)
        self._processes.append(process)
        await process.launch()
        await process.wait_ready()
        process.identity = load_identity(data_dir) or identity  # A node that had lost its store has a new number.

    async def _bootstrap(self) -> None:
        plan = BootstrapPlan(
            data_dir=self._node_dir(1), name="dev", listen=HOST, addresses=choose_addresses(1, self._port)
        )
        await bootstrap_cluster(plan, SystemClock())

    async def _wait_for_catch_up(self, first: Path) -> None:
        """Wait until the new nodes have caught up, so that the cluster tolerates a node failure.

        A timeout is not an error; `blixard status` shows the remaining progress.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_SECONDS), self._open_client(first) as client:
                while (await client.cluster()).tolerates < (self._count - 1) // 2:  # noqa: ASYNC110 -- remote state
                    await asyncio.sleep(CATCH_UP_POLL_SECONDS)

    def _open_client(self, data_dir: Path) -> HttpClient:
        return HttpClient(ServerAddress(socket=data_dir / "server.sock"))

    async def _join(self, number: int, first: Path) -> None:
        async with self._open_client(first) as client:
            token = parse_token((await client.create_join_token(CreateJoinTokenRequest())).token)
        addresses = choose_addresses(0, self._port + PORT_STEP * (number - 1))
        plan = JoinPlan(token=token, data_dir=self._node_dir(number), listen=HOST, addresses=addresses)
        await asyncio.to_thread(join_cluster, plan, SystemClock())


def choose_addresses(number: int, port: int) -> NodeAddresses:
    """Return loopback addresses for a node, starting at ``port`` if those ports are free and otherwise arbitrary.

    The node keeps these addresses permanently. Raises ``ConfigError`` if no port is free.
    """
    preferred = (port, *default_ports(port))
    http, raft, api = preferred if _all_ports_free(*preferred) else _find_free_ports(3)
    return NodeAddresses(id=number, http=f"{HOST}:{http}", raft=f"{HOST}:{raft}", api=f"{HOST}:{api}")


def _all_ports_free(*ports: int) -> bool:
    with contextlib.ExitStack() as stack:
        for port in ports:
            bound = stack.enter_context(socket.socket())
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                bound.bind((HOST, port))
                bound.listen(1)
            except OSError, OverflowError:
                return False
    return True


def _find_free_ports(count: int) -> tuple[int, ...]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        try:
            for bound in sockets:
                bound.bind((HOST, 0))
        except OSError as error:
            raise ConfigError(f"no free port on {HOST}: {error.strerror}") from error
        return tuple(bound.getsockname()[1] for bound in sockets)


def run_dev(cluster: DevCluster, on_ready: Callable[[list[DevNode]], None]) -> int:
    """Run the cluster until Ctrl-C or SIGTERM, and return the exit code."""

    async def run() -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, cluster.handle_signal)
        return await cluster.run(on_ready)

    return asyncio.run(run())
