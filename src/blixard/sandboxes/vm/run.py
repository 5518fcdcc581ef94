"""One run of a persistent sandbox in a virtual machine. A pause saves its memory and its table of programs."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import TypeVar

import msgspec

import blixard
from blixard.domain.job_io.log import format_log_message
from blixard.domain.lease import GrantedSecrets
from blixard.domain.network.offline import fail_fast_environment
from blixard.domain.payload import CommandPayload
from blixard.errors import BlixardError, InvalidRequest, LimitExceeded, MachineLost, NotFound, StoreFull, Unavailable
from blixard.execution.backends.contract import BackendSettings, Execution, OutputStream
from blixard.execution.backends.network.package_index import allow_pip, find_portable_pip
from blixard.execution.backends.outcomes import AttemptRefused
from blixard.execution.backends.sandbox.plan import HOME, WORK
from blixard.execution.guest.protocol import VERSION
from blixard.execution.vm.backend.persistent import PersistentVm, VmSize
from blixard.execution.vm.hypervisor.saved import is_suspended
from blixard.execution.vm.manager import VmManager
from blixard.protocol.boxes import ProgramState
from blixard.sandboxes import e2b, records
from blixard.sandboxes.agent import messages
from blixard.sandboxes.cells import CellContexts, SavedContexts
from blixard.sandboxes.images import PinnedImage
from blixard.sandboxes.programs import SandboxProgram, SavedProgram
from blixard.sandboxes.records import KILLED, PROGRAMS, VM, SandboxRecord
from blixard.sandboxes.request import to_job_spec
from blixard.sandboxes.run import REPLY_TIMEOUT_SECONDS, START_SECONDS, SandboxRun
from blixard.system.filesystem import translate_os_errors, write_private

OUTPUT = "output"
"""The file with the output of the programs in ``PROGRAMS``, one after another."""
DETACH_SECONDS = 30.0
"""How long the agent has to finish its messages. Root can stall it, and then only the files are kept."""
CAUSE_SECONDS = 1.0

T = TypeVar("T")


class SavedRun(msgspec.Struct, frozen=True, kw_only=True):
    """The host's state that belongs to a VM's saved memory."""

    sandbox_id: str
    release: str
    permissions: str
    size: VmSize
    environment: dict[str, str]
    next_number: int
    programs: list[SavedProgram]
    contexts: SavedContexts
    unsent: list[bytes]


class VmRun(SandboxRun):
    """A run whose VM may be saved and restored in between, while commands wait."""

    def __init__(
        self,
        record: SandboxRecord,
        directory: Path,
        number: int,
        granted: GrantedSecrets,
        image: PinnedImage | None,
        *,
        vms: VmManager,
        settings: BackendSettings,
    ) -> None:
        super().__init__(record, directory / VM, None, number, granted, image)
        self._vms, self._settings = vms, settings
        self._unsent: list[messages.AgentCommand] = []
        """Commands that were sent while the agent was detached."""
        self._transition = asyncio.Lock()
        self._ended = asyncio.Event()
        self._has_saved_programs = False
        parts = record.asked.grants, dict(self._secrets), record.asked.memory_mb, record.asked.cpus, image is None
        self._permissions = hashlib.sha256(msgspec.json.encode(parts, order="sorted")).hexdigest()

    # -- starting --

    async def start(self) -> None:
        execution = await asyncio.to_thread(self._build_execution)
        self._environment = {
            name: value for name, value in execution.spec.environment.items() if name not in self._secrets
        }
        self._vm = PersistentVm(self._vms, self._settings, self._directory, execution, self._warn)
        try:
            with translate_os_errors(self._directory, "the sandbox's disks"):
                await self._start_vm()
        except BaseException:
            await self._vm.stop(flush=False)
            self.discard_all()
            raise
        for program in self.running:
            program.read_at = time.monotonic()  # No client could read a terminal while the VM was resuming.
        self._reader_task = asyncio.create_task(self._wait_for_end(), name="watch a sandbox's VM")

    async def _start_vm(self) -> None:
        saved = self._load()
        if saved is not None:
            self.restart_reason = await self._resume(saved)
        if saved is not None and self.restart_reason is None:
            return
        if self.restart_reason is not None:
            problem = f"the sandbox restarted from its files, because {self.restart_reason}"
            self.contexts = CellContexts(
                dict.fromkeys(saved.contexts.cells if saved else self.record.contexts, problem)
            )
            for program in self.running:
                program.end(ProgramState.LOST, problem=problem)
        self._unsent.clear()
        try:
            self._size = await self._vm.boot()
        except AttemptRefused as refusal:
            error = refusal.outcome.error
            assert error is not None
            raise InvalidRequest(f"the sandbox cannot start: {error.message}", hint=error.hint) from refusal
        await self._attach()

    def _load(self) -> SavedRun | None:
        try:
            saved = msgspec.msgpack.decode((self._directory / PROGRAMS).read_bytes(), type=SavedRun)
            with (self._directory / OUTPUT).open("rb") as output:
                for each in saved.programs:
                    program = SandboxProgram(each.number, each.request, self._settings.scratch, self._create_masker())
                    self.programs[each.request.id] = program
                    program.restore(each, output)
        except FileNotFoundError, msgspec.DecodeError:
            if is_suspended(self._directory):
                self.restart_reason = (
                    "its saved memory is incomplete, or was not saved by a worker that this one trusts"
                )
            return None
        self._numbers, self._has_saved_programs = itertools.count(saved.next_number), True
        return saved

    async def _resume(self, saved: SavedRun) -> str | None:
        """Continue from the saved memory, or return why that is impossible."""
        if not is_suspended(self._directory):
            return "an earlier attempt to resume it failed"
        if saved.release != _describe_release():
            return f"its memory was saved by {saved.release}"
        if saved.permissions != self._permissions:
            return "its grants, secrets or size changed"
        self._size, self._unsent = saved.size, [messages.decode_command(each) for each in saved.unsent]
        changed = dict(self._environment.items() - saved.environment.items())
        if (is_copy := saved.sandbox_id != self.record.id) or changed:
            self._unsent.insert(0, messages.Reconfigure(0, changed, reseed=is_copy))
        try:
            await self._vm.resume(saved.size)
            await self._attach()
        except (NotFound, MachineLost) as error:
            if is_suspended(self._directory):  # The memory is intact, so a later call can still resume it.
                raise
            await self._vm.stop(flush=False)
            return f"its memory cannot be used: {error.message}"
        self.contexts = CellContexts.restore(saved.contexts, self.programs)
        for each, program in zip(saved.programs, self.programs.values(), strict=True):
            if program.is_running and program.problem is not None:
                self.stop_program(program, program.problem)
            elif program.is_running and each.seconds_left is not None:
                program.timer = asyncio.get_running_loop().call_later(each.seconds_left, self._time_out, program)
        return None

    async def _attach(self) -> None:
        """Connect to the agent, and send the commands that have waited. Raises ``MachineLost``."""
        for name in (PROGRAMS, OUTPUT):
            (self._directory / name).unlink(missing_ok=True)
        with self._listen("socket") as accept:
            try:
                connected = await asyncio.wait_for(accept(), START_SECONDS)
            except TimeoutError:
                raise MachineLost(f"the sandbox did not start within {START_SECONDS:g} seconds") from None
        reader, self._writer = await asyncio.open_unix_connection(sock=connected)
        self._receiving = asyncio.create_task(self._serve(reader, self._writer), name="read sandbox agent")
        unsent, self._unsent = self._unsent, []
        for command in unsent:
            self._send(command)

    def _build_execution(self) -> Execution:
        spec = allow_pip(to_job_spec(self.record.asked))
        grants, pip = spec.grants, None
        if (grants.network or grants.hosts) and not (spec.image and spec.image.base) and (found := find_portable_pip()):
            pip = f"/run/blixard/pip/{Path(found).name}"  # The guest image has none.
            grants = msgspec.structs.replace(grants, read=(*grants.read, found), places={**grants.places, found: pip})
        mounts = [
            (target, HOME if part == records.HOME else WORK, not path)  # Only an explicit mount hides an image's files.
            for part, path in records.LINKS.values()
            if (target := path or self.record.asked.work_mount)
        ]
        arguments = msgspec.json.encode([self.image and self.image.python, mounts, pip]).decode()
        defaults = fail_fast_environment(grants) | e2b.get_e2b_environment(self.record)
        environment = {"HOME": HOME, **defaults, **spec.environment, **self._secrets}
        payload = CommandPayload(argv=("blixard.sandboxes.agent.in_vm:keep", arguments))
        spec = msgspec.structs.replace(spec, payload=payload, grants=grants, environment=environment)
        return Execution(ref=self._ref, spec=spec, image=self.image.mounted if self.image else None, keys=self._keys)

    def adopt(self, previous: SandboxRun) -> None:
        if self._has_saved_programs or previous.running:
            previous.discard_all()
        else:
            super().adopt(previous)

    # -- stopping --

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await self._handle_messages(reader)
        finally:
            writer.close()
            if self._writer is writer:  # The host did not ask the agent to detach.
                self._ended.set()

    async def _wait_for_end(self) -> None:
        await self._ended.wait()
        async with self._transition:
            if self.pause == KILLED:
                done, _ = await asyncio.wait([self._vm.lost], timeout=CAUSE_SECONDS)
                self.pause = f"its virtual machine stopped: {done.pop().result()}" if done else "its agent exited"
            await self._vm.stop(flush=self.pause is not None)
            await self._receiving
            self._on_stopped()

    async def finish(self, *, immediately: bool = False) -> None:
        """Stop the VM. Save its memory, unless the sandbox is being deleted or ``immediately`` is true."""
        if self._reader_task is None:
            return
        async with self._transition:
            try:
                if self.pause is not None and not (immediately or self._ended.is_set()):
                    await self._suspend()
                    for program in self.running:
                        program.freeze()
            except BlixardError as error:
                self.save_error = error
                self.pause = f"{self.pause}, without its memory ({error.message})"
            finally:
                self._ended.set()
        await self._reader_task

    @contextlib.asynccontextmanager
    async def suspended(self) -> AsyncIterator[Path]:
        """Yield the VM's directory while it is saved there. Calls wait meanwhile, and connections to ports end."""
        async with self._transition:
            if self._ended.is_set():
                raise Unavailable("the sandbox stopped during this call; its files are kept", hint="try again")
            try:
                await self._suspend()
                try:
                    yield self._directory
                finally:
                    await self._vm.resume(self._size)
                    await self._attach()
            finally:
                if self._writer is None:
                    self.pause = self.pause and "its virtual machine could not be saved and restored"
                    self._ended.set()

    async def _suspend(self) -> None:
        writer, self._writer = self._writer, None
        assert writer is not None
        writer.write_eof()
        if not (await asyncio.wait([self._receiving], timeout=DETACH_SECONDS))[0]:
            raise MachineLost(f"the sandbox did not respond within {DETACH_SECONDS:g} seconds")
        await self._vm.suspend()
        # Do not yield to other calls, which could change a program after it has been saved.
        with translate_os_errors(self._directory, "the programs"), (self._directory / OUTPUT).open("wb") as output:
            numbers = {0, *(program.number for program in self.running)}  # Other commands fail, and are retried.
            saved = SavedRun(
                sandbox_id=self.record.id,
                release=_describe_release(),
                permissions=self._permissions,
                size=self._size,
                environment=self._environment,
                next_number=next(self._numbers),
                programs=[program.save(output) for program in self.programs.values()],
                contexts=self.contexts.save(),
                unsent=[messages.encode(command) for command in self._unsent if command.number in numbers],
            )
            output.flush()
            os.fsync(output.fileno())
            write_private(self._directory / PROGRAMS, msgspec.msgpack.encode(saved))

    # -- commands --

    def _send(self, command: messages.AgentCommand) -> None:
        if self._writer is not None:
            super()._send(command)
        elif not self._ended.is_set():
            self._unsent.append(command)

    async def _request(
        self, command: messages.AgentCommand, kind: type[T] | None, seconds: float = REPLY_TIMEOUT_SECONDS
    ) -> T:
        try:
            return await super()._request(command, kind, seconds)
        except StoreFull as error:
            hint = "remove files, or create a sandbox with a larger sandbox.disk"
            raise LimitExceeded("the write would exceed the sandbox's disk limit", hint=hint) from error

    async def _open_port(self, port: int) -> socket.socket:
        async with self._transition:
            pass
        return await super()._open_port(port)

    @contextlib.contextmanager
    def _listen(self, name: str) -> Iterator[Callable[[], Awaitable[socket.socket]]]:
        with self._vm.listen(f"{messages.SOCKET_DIR}/{name}") as accepting:
            yield lambda: accepting

    async def deleted_bytes(self, free: int) -> int:
        """Return 0, because the size of the disk enforces the limit."""
        del free
        return 0

    def _warn(self, text: str) -> None:
        self.output(0, OutputStream.STDERR, format_log_message(text))


def _describe_release() -> str:
    return f"Blixard {blixard.__version__} (guest protocol {VERSION})"
