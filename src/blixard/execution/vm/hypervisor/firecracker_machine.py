"""Controls one Firecracker process: its HTTP API and the vsock connection to the guest's agent."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httptools
import msgspec

from blixard.errors import MachineLost, NotSupportedHere
from blixard.execution.guest.protocol import VSOCK_HANDSHAKE, VSOCK_PORT
from blixard.execution.vm.hypervisor.confinement import LINKS, SOCKETS, find_child
from blixard.execution.vm.hypervisor.firecracker_versions import recommend_version
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, create_memory, free_zero_chunks, read_all
from blixard.execution.vm.hypervisor.launch import MachineFiles, MachineLaunch
from blixard.execution.vm.hypervisor.machine import (
    MONITOR_TIMEOUT,
    SAVE_TIMEOUT,
    CommandRefused,
    ConfinedMachine,
    MonitorLost,
)
from blixard.execution.vm.hypervisor.saved import MAX_STATE_BYTES
from blixard.system.threads import finish_in_thread

API_PATH, VSOCK_PATH = f"{SOCKETS}/api", f"{SOCKETS}/vsock"
MAX_RESPONSE_BYTES = 64 * 1024
MAX_GREETING_BYTES = 32
CLONE_FILE_BYTES = 64 * 1024
"""A clone writes no files, but the limit also applies to the memfd in which its vsock device keeps a ring buffer."""
BOOT_TIMEOUT = 3600.0
"""Upper bound for a booting guest to accept the agent connection. Callers set their own, shorter deadline."""
HANDSHAKE_TIMEOUT = 10.0
FIRST_BACKOFF, MAX_BACKOFF = 0.002, 0.2
OWN_EXIT_CODES = range(148, 158)
"""Firecracker's codes for fatal errors, such as a seccomp violation. They look like those of signals."""
CANNOT_PAUSE = ("1.16.0", "1.16.1")
"""Versions whose guests get no vsock data after a pause: https://github.com/firecracker-microvm/firecracker/pull/6100"""


def start_firecracker(launch: MachineLaunch, files: dict[str, int], *, can_save: bool) -> FirecrackerMachine:
    """Start Firecracker with each of ``files`` in ``LINKS``. The caller keeps ownership of them.

    Firecracker writes a snapshot itself, so only a VM that ``can_save`` may write large files. Raises ``MachineLost``,
    ``NotEnoughMemory`` or ``NotSupportedHere``.
    """
    with launch.open_files() as common, Descriptors() as on_error:
        outputs = {name: on_error.own(create_memory(name, 0)) for name in ("memory", "state") if can_save}
        if can_save and launch.disks.memory is not None:
            outputs["memory_on_disk"] = on_error.own(_create_unnamed_file(launch.directory))
        links = {f"{name}_disk": disk for name, disk in common.disks.items()}
        links |= {f"new_{name}": output for name, output in outputs.items()}
        process = launch.spawn(
            ["--api-sock", API_PATH, "--level", "Warn"],
            common,
            links={"root": common.root, "inbox": common.inbox, **files, **links},
            file_bytes=launch.shape.memory_mb << 20 if can_save else CLONE_FILE_BYTES,
        )
        on_error.pop_all()
        return FirecrackerMachine(launch, process, common, outputs)


def _create_unnamed_file(directory: Path) -> int:
    """Create a file that only its descriptors reach. Like a memfd, it can be reopened by the hypervisor's user."""
    with tempfile.TemporaryFile(dir=directory) as file:
        os.fchmod(file.fileno(), 0o666)
        return os.dup(file.fileno())


class FirecrackerMachine(ConfinedMachine):
    def __init__(
        self, launch: MachineLaunch, process: subprocess.Popen[bytes], files: MachineFiles, outputs: dict[str, int]
    ) -> None:
        """Take ownership of ``outputs``, the files that receive a snapshot. A job's clone has none."""
        super().__init__(launch, process, files)
        self.saves_to_disk = False
        """Whether ``save`` writes the memory to a temporary file, and not to a memfd. Only for a sandbox's VM."""
        self._confinement = launch.confinement
        self._version = launch.version
        self._outputs = outputs
        self._agent: socket.socket | None = None

    async def connect(self) -> None:
        """Wait until Firecracker accepts requests. Raises ``MachineLost``."""
        await self._request(self._wait_for_api(), "start")

    async def call(self, method: str, path: str, seconds: float = MONITOR_TIMEOUT, /, **body: object) -> None:
        """Make an API request. Raises ``MachineLost``."""
        await self._request(self._exchange(method, path, msgspec.json.encode(body)), f"{method} {path}", seconds)

    async def connect_agent(self, seconds: float = MONITOR_TIMEOUT) -> socket.socket:
        """Return the connection to the agent, waiting until the guest accepts it. Raises ``MachineLost``."""
        if self._agent is not None:
            return self._agent
        return await self._request(self._retry_agent(), "the agent connection", seconds)

    async def displace_saved_connection(self) -> None:
        """Make a resumed agent close the connection that it was saved with. Raises ``MachineLost``.

        It does so after accepting the next one. Each Firecracker numbers its ports from the same start, so that one may
        have the same port, and is then reset too. A template's port is far higher, after the retries during its boot.
        """
        await self.connect_agent()
        self._disconnect_agent()

    async def _agent_socket(self) -> socket.socket:
        return await self.connect_agent(BOOT_TIMEOUT)

    async def pause(self) -> None:
        if self._version in CANNOT_PAUSE:
            raise NotSupportedHere(
                f"Firecracker {self._version} cannot pause a VM: its agent would not respond after it resumes",
                hint=f"{recommend_version()}, or use QEMU",
            )
        await self.call("PATCH", "/vm", state="Paused")

    async def resume(self) -> None:
        await self.call("PATCH", "/vm", state="Resumed")

    async def save(self) -> tuple[int, bytes]:
        if not self._outputs:
            raise MachineLost(f"machine {self.id} is a clone, which Firecracker cannot save")
        self._disconnect_agent()  # otherwise every clone would have to clean up the reset connection
        await self.wait_idle()
        await self.call("PATCH", "/vm", state="Paused")  # safe in every version, as this VM is never resumed
        output = "memory_on_disk" if self.saves_to_disk else "memory"
        paths = {"snapshot_path": f"{LINKS}/new_state", "mem_file_path": f"{LINKS}/new_{output}"}
        await self.call("PUT", "/snapshot/create", SAVE_TIMEOUT, snapshot_type="Full", **paths)
        if not self.saves_to_disk:
            await finish_in_thread(free_zero_chunks, self._outputs[output])
        state = read_all(self._outputs["state"], 0, min(os.fstat(self._outputs["state"]).st_size, MAX_STATE_BYTES))
        return self._outputs.pop(output), state

    async def _release(self) -> None:
        self._disconnect_agent()
        while self._outputs:
            os.close(self._outputs.popitem()[1])

    def _describe_exit(self, status: int) -> str:
        if status in OWN_EXIT_CODES:
            return f"Firecracker failed with exit code {status}: {self.console.strip()[-300:]}"
        return super()._describe_exit(status)

    def _disconnect_agent(self) -> None:
        if self._agent is not None:
            self._agent.close()
        self._agent = None

    def _open_socket(self, path: str) -> socket.socket:
        """Connect to a socket in the sandbox. Raises ``OSError``."""
        self._child = self._child or find_child(self.pid)
        if self._child is None or self.has_exited:  # the PID may have been reused
            raise FileNotFoundError("Firecracker is not running")
        with Descriptors() as owned, contextlib.ExitStack() as on_error:
            # A compromised Firecracker could replace the socket with a symlink, which would resolve on the host.
            node = owned.own(os.open(self._confinement.host_path(self._child, path), os.O_PATH | os.O_NOFOLLOW))
            channel = on_error.enter_context(socket.socket(socket.AF_UNIX))
            channel.setblocking(False)
            channel.connect(f"/proc/self/fd/{node}")
            on_error.pop_all()
            return channel

    async def _wait_for_api(self) -> None:
        for backoff in _backoff_delays():
            with contextlib.suppress(OSError), self._open_socket(API_PATH):
                return
            await asyncio.sleep(backoff)

    async def _exchange(self, method: str, path: str, body: bytes) -> None:
        """Send a request on a new connection, so that a cancelled one cannot leave its response to the next."""
        head = f"{method} {path} HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        response = _Response()
        try:
            with self._open_socket(API_PATH) as channel:
                await self._loop.sock_sendall(channel, head.encode() + body)
                while not response.is_complete:
                    response.feed(await self._loop.sock_recv(channel, MAX_RESPONSE_BYTES))
        except OSError as error:
            raise MonitorLost(str(error)) from error
        except httptools.HttpParserError as error:
            raise CommandRefused(f"{method} {path}: invalid response: {error}") from error
        if not response.is_success:
            raise CommandRefused(f"{method} {path}: {response.body.decode(errors='replace')[:500]}")

    async def _retry_agent(self) -> socket.socket:
        backoffs = _backoff_delays()
        while True:
            with contextlib.suppress(OSError), contextlib.ExitStack() as on_error:  # includes TimeoutError
                channel = on_error.enter_context(self._open_socket(VSOCK_PATH))
                async with asyncio.timeout(HANDSHAKE_TIMEOUT):
                    await self._handshake(channel)
                on_error.pop_all()
                self._agent = channel
                return channel
            await asyncio.sleep(next(backoffs))

    async def _handshake(self, channel: socket.socket) -> None:
        """Connect to the agent's port. Raises ``OSError`` if the guest does not listen yet.

        A restored guest resets all connections, possibly just after it has accepted this one. An echo proves that it
        has already done so.
        """
        await self._loop.sock_sendall(channel, b"CONNECT %d\n" % VSOCK_PORT)
        if (await self._loop.sock_recv(channel, MAX_GREETING_BYTES)).startswith(b"OK "):
            await self._loop.sock_sendall(channel, VSOCK_HANDSHAKE)
            if await self._loop.sock_recv(channel, len(VSOCK_HANDSHAKE)) == VSOCK_HANDSHAKE:
                return
        raise ConnectionResetError


def _backoff_delays() -> Iterator[float]:
    """Yield slowly growing delays, so that polling neither delays a quick start nor competes with a slow one."""
    backoff = FIRST_BACKOFF
    while True:
        yield backoff
        backoff = min(backoff * 1.2, MAX_BACKOFF)


class _Response:
    """Collects one HTTP response of limited size."""

    def __init__(self) -> None:
        self.body = b""
        self.is_complete = False
        self._size = 0
        self._parser = httptools.HttpResponseParser(self)

    @property
    def is_success(self) -> bool:
        return self._parser.get_status_code() // 100 == 2

    def feed(self, data: bytes) -> None:
        """Raises ``ConnectionResetError`` at EOF, and ``HttpParserError``."""
        if not data:
            raise ConnectionResetError("the API connection was closed")
        self._size += len(data)
        if self._size > MAX_RESPONSE_BYTES:
            raise httptools.HttpParserError(f"the response is larger than {MAX_RESPONSE_BYTES} bytes")
        self._parser.feed_data(data)

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        self.is_complete = True
