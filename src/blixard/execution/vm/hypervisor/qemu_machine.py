"""Starts one QEMU process and controls it through QMP."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess

from blixard.errors import MachineLost
from blixard.execution.vm.hypervisor.confinement import find_child
from blixard.execution.vm.hypervisor.definition import Attachments, BootSource, build_arguments
from blixard.execution.vm.hypervisor.guest_memory import free_zero_chunks
from blixard.execution.vm.hypervisor.launch import MachineFiles, MachineLaunch
from blixard.execution.vm.hypervisor.machine import SAVE_TIMEOUT, ConfinedMachine, destroy_on_error
from blixard.execution.vm.hypervisor.monitor import Monitor
from blixard.execution.vm.hypervisor.saved import MAX_STATE_BYTES
from blixard.system.threads import finish_in_thread

_STATE = "state"
_UNBOUNDED = 1 << 40
"""Migration bandwidth in bytes per second; effectively unlimited, since no network is involved."""


async def start_qemu(
    launch: MachineLaunch,
    memory: int,
    *,
    shared: bool,
    boot: BootSource | None = None,
    incoming: int | None = None,
    held: bool = False,
) -> QemuMachine:
    """Start QEMU and connect to its monitor.

    The VM boots from ``boot``, waits for saved state on ``incoming``, or, given neither, is empty. With ``held``, it
    stays paused even after loading. The caller keeps ownership of the file descriptors. Raises ``MachineLost`` or
    ``NotSupportedHere``.
    """
    (agent, qemu_agent), (monitor, qemu_monitor) = socket.socketpair(), socket.socketpair()
    with qemu_agent, qemu_monitor, contextlib.ExitStack() as on_error:
        on_error.enter_context(agent)
        on_error.enter_context(monitor)
        with launch.open_files() as files:
            ends = {"agent": qemu_agent.fileno(), "monitor": qemu_monitor.fileno()}
            attached = Attachments(
                memory=memory, root=files.root, inbox=files.inbox, disks=files.disks, boot=boot, **ends
            )
            arguments = build_arguments(launch, attached, shared=shared)
            inherited = [memory, *ends.values()]
            if boot is not None:
                inherited += [boot.kernel, boot.initrd]
            if incoming is not None:
                inherited.append(incoming)
                arguments += ["-incoming", "defer"]
            # A cold boot stays paused until the monitor is connected. A snapshot copy never runs; it is only saved.
            arguments += ["-S"] if held or boot is not None else []
            process = launch.spawn(arguments, files, keep=inherited)
            on_error.pop_all()
            machine = QemuMachine(launch, process, files, agent, monitor, os.dup(memory) if shared else None)
    async with destroy_on_error(machine):
        await machine.connect()
        if boot is not None:
            await machine.resume()
    return machine


class QemuMachine(ConfinedMachine):
    def __init__(
        self,
        launch: MachineLaunch,
        process: subprocess.Popen[bytes],
        files: MachineFiles,
        agent: socket.socket,
        monitor: socket.socket,
        memory: int | None,
    ) -> None:
        """Take ownership of the sockets and of ``memory``, the guest's memfd, which is None if other VMs share it."""
        super().__init__(launch, process, files)
        self._memory = memory
        self._agent = agent
        self._monitor = Monitor(monitor)

    async def connect(self) -> None:
        """Wait until QEMU accepts commands. Raises ``MachineLost``."""
        await self._request(self._monitor.connect(), "start")
        self._child = find_child(self._process.pid)

    async def execute(self, command: str, **arguments: object) -> object:
        """Execute a QMP command. Raises ``MachineLost``."""
        return await self._request(self._monitor.execute(command, **arguments), command)

    async def load(self, uri: str, *, run: bool, ignore_shared: bool) -> None:
        """Load saved state. With ``ignore_shared``, it excludes the memory, which is already in the memfd."""
        await self._set_migration(ignore_shared=ignore_shared)
        await self._request(self._monitor.load(uri, run=run), "migrate-incoming", SAVE_TIMEOUT)

    async def send(self, descriptor: int, *, ignore_shared: bool) -> None:
        """Pause the VM and write its state to a pipe or socket. ``ignore_shared`` omits file-backed memory."""
        await self.pause()
        await self._set_migration(ignore_shared=ignore_shared)
        await self.execute("migrate-set-parameters", **{"max-bandwidth": _UNBOUNDED})
        await self._request(self._monitor.pass_fd(_STATE, descriptor), "getfd")
        await self._request(self._monitor.send(f"fd:{_STATE}"), "migrate", SAVE_TIMEOUT)

    async def free_unused_memory(self) -> None:
        """Free the empty pages that a migration allocated by reading them. The VM must stay paused meanwhile."""
        if self._memory is not None:
            await finish_in_thread(_free_and_close, os.dup(self._memory))

    async def is_running(self) -> bool:
        status = await self.execute("query-status")
        return isinstance(status, dict) and status.get("running") is True

    async def _set_migration(self, *, ignore_shared: bool) -> None:
        wanted = {"x-ignore-shared": ignore_shared, "events": True}
        capabilities = [{"capability": name, "state": state} for name, state in wanted.items()]
        await self.execute("migrate-set-capabilities", capabilities=capabilities)

    async def pause(self) -> None:
        await self.execute("stop")

    async def resume(self) -> None:
        await self.execute("cont")

    async def save(self) -> tuple[int, bytes]:
        if self._memory is None:
            raise MachineLost(f"machine {self.id} shares its memory with a template: take a snapshot of it")
        if await self.is_running():
            await self.wait_idle()
        state = await _save_state(self)
        return os.dup(self._memory), state

    async def _agent_socket(self) -> socket.socket:
        return self._agent

    async def _release(self) -> None:
        await self._monitor.close()
        self._agent.close()
        if self._memory is not None:
            os.close(self._memory)
        self._memory = None


def _free_and_close(memory: int) -> None:
    try:
        free_zero_chunks(memory)
    finally:
        os.close(memory)


async def _save_state(machine: QemuMachine) -> bytes:
    """Return the VM's device state. Raises ``MachineLost``."""
    reading, writing = os.pipe()
    reader = asyncio.create_task(asyncio.to_thread(_read_state, reading), name="read a machine's state")
    try:
        await machine.send(writing, ignore_shared=True)
    except BaseException:
        await machine.destroy()  # so that the reader sees EOF
        raise
    finally:
        os.close(writing)
        await asyncio.wait({reader})
    return reader.result()


def _read_state(descriptor: int) -> bytes:
    with os.fdopen(descriptor, "rb") as file:
        data = file.read(MAX_STATE_BYTES + 1)
    if len(data) > MAX_STATE_BYTES:
        raise MachineLost(f"the device state is larger than {MAX_STATE_BYTES} bytes")
    return data
