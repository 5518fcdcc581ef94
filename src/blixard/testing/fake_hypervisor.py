"""An in-memory hypervisor whose VMs start instantly and run a scripted guest agent."""

from __future__ import annotations

import asyncio
import copy
import hashlib
import shutil
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path

from blixard.errors import MachineLost, NotEnoughMemory, NotFound, NotSupportedHere
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
from blixard.execution.vm.hypervisor.contract import Accelerator, HypervisorInfo, Machine, MachineShape, Template

READ_BYTES = 64 * 1024
MARKER_FILE = "fake-template"


class ScriptedGuest:
    """The guest side of a fake VM, as seen by its scripted agent.

    ``reader`` receives data from the host. ``memory`` is saved in templates and copied to clones. ``booted`` is false
    in a clone.
    """

    def __init__(self, machine: FakeMachine, *, memory: dict[str, object], booted: bool) -> None:
        self.machine = machine
        self.memory = memory
        self.booted = booted
        self.reader = asyncio.StreamReader()

    async def write(self, data: bytes) -> None:
        await self.machine.write(data)

    def shut_down(self, cause: str = "guest shut down") -> None:
        self.machine.end(cause)


Agent = Callable[[ScriptedGuest], Awaitable[None]]


async def unresponsive_agent(guest: ScriptedGuest) -> None:
    """Discard all input, simulating a hung agent."""
    while await guest.reader.read(READ_BYTES):
        pass


class FakeMachine:
    """A fake ``Machine``. Call ``end`` to simulate a crash."""

    def __init__(
        self,
        machine_id: str,
        directory: Path,
        shape: MachineShape,
        agent: Agent,
        guest_memory: dict[str, object],
        *,
        booted: bool,
    ) -> None:
        self.id = machine_id
        self.pid = 0
        self.directory = directory
        self.shape = shape
        self.console = ""
        self.inbox = None
        self.private_bytes = 16 << 20
        self.guest = ScriptedGuest(self, memory=guest_memory, booted=booted)
        self._running = asyncio.Event()
        self._running.set()
        self._exited: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._host, self._port = socket.socketpair()
        self._port.setblocking(False)
        self._tasks = {
            asyncio.create_task(self._pump(), name=f"port of {machine_id}"),
            asyncio.create_task(self._run(agent), name=f"agent of {machine_id}"),
        }

    @property
    def is_gone(self) -> bool:
        return self._exited.done()

    @property
    def is_paused(self) -> bool:
        return not self._running.is_set()

    async def open_agent(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        self.check()
        return await asyncio.open_connection(sock=self._host.dup())

    async def pause(self) -> None:
        self.check()
        self._running.clear()

    async def resume(self) -> None:
        self.check()
        self._running.set()

    def private_memory(self) -> int:
        return 0 if self.is_gone else self.private_bytes

    async def wait(self) -> str:
        return await asyncio.shield(self._exited)

    async def destroy(self) -> None:
        self.end("destroyed")
        for task in self._tasks:
            task.cancel()
        ended = await asyncio.gather(*self._tasks, return_exceptions=True)
        self._host.close()
        self._port.close()
        shutil.rmtree(self.directory, ignore_errors=True)
        self._tasks.clear()
        for error in ended:
            if isinstance(error, Exception):  # a bug in the test's agent
                raise error

    def end(self, cause: str) -> None:
        """Simulate the exit of the VM's process. Idempotent; the first cause is kept."""
        if not self._exited.done():
            self._exited.set_result(cause)
            self._port.shutdown(socket.SHUT_RDWR)

    async def write(self, data: bytes) -> None:
        await self._running.wait()
        await asyncio.get_running_loop().sock_sendall(self._port, data)

    async def _pump(self) -> None:
        """Deliver bytes to the guest, except while it is paused."""
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(self._port, READ_BYTES):
            await self._running.wait()
            self.guest.reader.feed_data(data)
        self.guest.reader.feed_eof()

    async def _run(self, agent: Agent) -> None:
        try:
            await agent(self.guest)
        except OSError:  # The VM exited while its agent was writing.
            if not self.is_gone:
                raise

    def check(self) -> None:
        """Raise ``MachineLost`` with the cause if the VM has exited."""
        if self._exited.done():
            raise MachineLost(f"machine {self.id}: {self._exited.result()}")


class FakeHypervisor:
    """A fake ``Hypervisor`` that runs ``agent`` in every VM.

    - ``available``: the host's free memory in MB, which tests may change.
    - ``missing``: why the host cannot run VMs, if it cannot.
    - ``faults``: errors to raise once each, keyed by method name.
    - ``machines``: every VM created, oldest first.
    - ``disks``: the disks of each clone, by its id.
    """

    def __init__(self, agent: Agent = unresponsive_agent, *, available: int = 1 << 20, missing: str = "") -> None:
        self.agent = agent
        self.available = available
        self.missing = missing
        self.faults: dict[str, list[Exception]] = {}
        self.machines: list[FakeMachine] = []
        self.disks: dict[str, VmDisks] = {}
        self._saved: dict[Path, tuple[dict[str, object], bytes]] = {}

    @property
    def live_machines(self) -> list[FakeMachine]:
        return [machine for machine in self.machines if not machine.is_gone]

    def info(self) -> HypervisorInfo:
        if self.missing:
            return HypervisorInfo(name="fake", missing=self.missing)
        return HypervisorInfo(name="fake", version="1", accelerator=Accelerator.TCG)

    async def boot(self, machine_id: str, shape: MachineShape, directory: Path) -> Machine:
        self._check("boot", shape)
        return self._add(machine_id, shape, directory, {}, booted=True)

    async def clone(self, machine_id: str, template: Template, directory: Path, disks: VmDisks = NO_DISKS) -> Machine:
        self._check("clone", template.shape)
        memory = self._read(template.directory)
        if memory is None:
            raise NotFound(f"template not found: {template.directory}", hint="boot and save the machine again")
        self.disks[machine_id] = disks
        return self._add(machine_id, template.shape, directory, memory, booted=False)

    async def suspend(self, machine: Machine) -> None:
        await self.save(machine, Path(str(self.disks[machine.id].memory), "suspended"))

    async def restore(self, machine_id: str, shape: MachineShape, directory: Path, disks: VmDisks) -> Machine:
        saved = Template(key="", shape=shape, directory=Path(str(disks.memory), "suspended"))
        machine = await self.clone(machine_id, saved, directory, disks)
        if disks.state is not None:
            shutil.rmtree(saved.directory)
        return machine

    async def save(self, machine: Machine, template: Path) -> Template:
        assert isinstance(machine, FakeMachine)
        try:
            self._fail("save")
            machine.check()
            return self._write(machine, template)
        finally:
            await machine.destroy()

    async def snapshot(self, machine: Machine, saved: Path) -> None:
        assert isinstance(machine, FakeMachine)
        self._check("snapshot", machine.shape)
        machine.check()
        self._write(machine, saved / "suspended")

    def template_path(self, shape: MachineShape, templates: Path) -> Path:
        key = f"{shape.image.digest} {shape.memory_mb} {shape.vcpus} {shape.network}"
        return templates / hashlib.sha256(key.encode()).hexdigest()[:32]

    def find_template(self, shape: MachineShape, templates: Path) -> Template | None:
        path = self.template_path(shape, templates)
        return None if self._read(path) is None else Template(key=path.name, shape=shape, directory=path)

    def kill_orphans(self, directory: Path) -> int:
        del directory
        return 0

    def close(self) -> None:
        pass

    def _add(
        self, machine_id: str, shape: MachineShape, directory: Path, memory: dict[str, object], *, booted: bool
    ) -> FakeMachine:
        machine = FakeMachine(machine_id, directory, shape, self.agent, memory, booted=booted)
        self.machines.append(machine)
        return machine

    def _write(self, machine: FakeMachine, path: Path) -> Template:
        path.mkdir(parents=True, exist_ok=True)
        marker = machine.id.encode()
        (path / MARKER_FILE).write_bytes(marker)
        self._saved[path] = copy.deepcopy(machine.guest.memory), marker
        return Template(key=path.name, shape=machine.shape, directory=path)

    def _read(self, path: Path) -> dict[str, object] | None:
        """Return a copy of a template's saved state, or None. A template that was modified on disk is deleted."""
        memory, marker = self._saved.get(path, ({}, b""))
        if path.exists() and (not (path / MARKER_FILE).exists() or (path / MARKER_FILE).read_bytes() != marker):
            shutil.rmtree(path)
        return copy.deepcopy(memory) if marker and path.exists() else None

    def _check(self, name: str, shape: MachineShape) -> None:
        self._fail(name)
        if self.missing:
            raise NotSupportedHere(f"virtual machines are not available on this host: {self.missing}")
        if shape.memory_mb > self.available:
            raise NotEnoughMemory(
                f"the virtual machine requires {shape.memory_mb} MiB, but only {self.available} MiB is available"
            )

    def _fail(self, name: str) -> None:
        if self.faults.get(name):
            raise self.faults[name].pop(0)
