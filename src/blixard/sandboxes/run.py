"""One run of a persistent sandbox, from when it starts or resumes until it pauses or ends.

Each run is executed as one sandboxed attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import signal
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import TypeVar

import msgspec

from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import check_id
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.job_io.log import MESSAGE_PREFIX
from blixard.domain.lease import AttemptRef, GrantedSecrets
from blixard.domain.network.host import PIP
from blixard.domain.network.offline import fail_fast_environment
from blixard.domain.outcome import Outcome
from blixard.domain.rules.error_reasons import ErrorReason, with_reason
from blixard.domain.rules.limits import MAX_PORT_CONNECTIONS, MAX_PROGRAMS, MAX_SHOWN_CODE
from blixard.domain.spec import JobSpec
from blixard.domain.text.quantities import format_duration
from blixard.errors import BlixardError, Conflict, InvalidRequest, LimitExceeded, NotFound, StoreFull, Unavailable
from blixard.execution.backends.contract import Execution, ExecutionBackend, OutputStream, StopReason
from blixard.execution.backends.masking import Masker
from blixard.execution.backends.network.package_index import allow_pip
from blixard.execution.backends.sandbox import layout
from blixard.execution.backends.sandbox.plan import HOME as HOME_INSIDE
from blixard.execution.backends.sandbox.plan import WORK as WORK_INSIDE
from blixard.protocol.boxes import (
    ArrangeFilesRequest,
    GiveInputRequest,
    ProgramOutput,
    ProgramState,
    StartProgramRequest,
    TerminalSize,
)
from blixard.protocol.cells import RunCellRequest
from blixard.sandboxes import e2b, saved_tmp
from blixard.sandboxes.agent import messages
from blixard.sandboxes.cells import CellContexts, to_program_request
from blixard.sandboxes.images import PinnedImage
from blixard.sandboxes.programs import SandboxProgram
from blixard.sandboxes.records import HOME, KILLED, LINKS, SOCKET_DIR, WORK, SandboxRecord
from blixard.sandboxes.request import to_job_spec
from blixard.system.unix_sockets import short_path

START_SECONDS = 60.0
REPLY_TIMEOUT_SECONDS = 60.0
"""Timeout for the sandbox agent's replies. No command waits for a program to exit."""
UNPACK_SECONDS = 300.0
PORT_SECONDS = 10.0
"""Timeout for a program to accept a connection on its port."""
MEASURE_SECONDS = 5.0
"""Timeout for measuring CPU time. It is short because it delays the checks of other sandboxes."""
GRACE_SECONDS = 3.0
"""Time between SIGTERM and SIGKILL when a program is stopped."""
CELL_WAIT_SECONDS = 1.0
"""How long a cell waits for the previous one, which may just have been interrupted."""
ABANDONED_TERMINAL_SECONDS = 60.0
"""A terminal is hung up if no client reads its output for this long."""
FREE_SPACE_HINT = "free up disk space, for example with `blixard sandbox delete NAME`"
STOPPED = "the sandbox stopped"
MESSAGES_PER_YIELD = 64
"""Number of messages to read from one agent before yielding to other tasks."""
T = TypeVar("T")
logger = logging.getLogger(__name__)

NO_SECRETS = GrantedSecrets()


class SandboxRun:
    """Runs a sandbox and sends commands to its agent.

    The secrets in ``granted`` become environment variables. Secrets and proxied credentials are redacted from output.
    A subclass that starts and stops the sandbox itself has no ``backend``.
    """

    def __init__(
        self,
        record: SandboxRecord,
        directory: Path,
        backend: ExecutionBackend | None,
        number: int,
        granted: GrantedSecrets = NO_SECRETS,
        image: PinnedImage | None = None,
    ) -> None:
        self.record = record
        self.image = image
        self._secrets, self._keys = granted.values, granted.keys
        self.programs: dict[str, SandboxProgram] = {}
        self.contexts = CellContexts(dict.fromkeys(record.contexts, f"the sandbox was paused: {record.pause}"))
        self.job: str | None = None
        """The job whose lease lets it run. Only a local run that began on a full disk has none."""
        self.has_timed_out = False
        self.pause: str | None = KILLED
        """The pause reason to record if this run ends now, or None if the sandbox is being deleted."""
        self.restart_reason: str | None = None
        """Why this run could not continue from saved memory, if there was any."""
        self.save_error: BlixardError | None = None
        """Why its own memory could not be saved."""
        self.calls = 0
        """Number of calls in progress."""
        self._ports = 0
        """Number of open connections to the sandbox's ports."""
        self.since = self.used = self._called = time.monotonic()
        self.last_cpu_seconds: float | None = None
        """CPU time sampled halfway through the idle timeout, or None if not sampled since the last activity."""
        self.measured = -math.inf
        """When ``SandboxHost.watch`` last measured the sandbox's disk usage."""
        self.writing = asyncio.Lock()
        """Held across the disk limit check and the write, so that concurrent uploads cannot exceed the limit."""
        self.packing = asyncio.Lock()
        """Held during a snapshot, because the agent packs one at a time."""
        self.max_tmp_bytes = 0
        """How much of ``/tmp`` a pause keeps. In a VM, it is on the disk instead."""
        self.tmp_loss: str | None = None
        """What is lost of ``/tmp`` if this run ends now."""
        self._earlier_tmp_loss = record.tmp_loss
        """What the previous run lost, until a program's output has reported it."""
        self._directory = directory
        self._backend = backend
        self._ref = AttemptRef(record.namespace, record.id, number)
        self._numbers = itertools.count(1)
        self._pending_replies: dict[int, asyncio.Future[messages.AgentReply]] = {}
        self._writer: asyncio.StreamWriter | None = None
        self._execution: asyncio.Task[Outcome] | None = None
        self._reader_task: asyncio.Task[None] | None = None

    @property
    def has_stopped(self) -> bool:
        return self._reader_task is None or self._reader_task.done()

    @property
    def seconds_left(self) -> float | None:
        """Time until the deadline that ``pause_after`` sets, if there is one."""
        seconds = self.record.asked.pause_after
        return None if seconds is None else max(0.0, self._called + seconds - time.monotonic())

    def extend_deadline(self) -> None:
        self._called = time.monotonic()

    def on_stop(self, callback: Callable[[SandboxRun], None]) -> None:
        """Register ``callback`` to be called once all processes of the run have exited, for any reason."""
        assert self._reader_task is not None
        self._reader_task.add_done_callback(lambda _: callback(self))

    @property
    def running(self) -> list[SandboxProgram]:
        return [program for program in self.programs.values() if program.is_running]

    @property
    def background(self) -> list[SandboxProgram]:
        """The running programs whose callers did not wait for them to exit."""
        return [program for program in self.running if not program.request.wait]

    # -- lifecycle ---------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the sandbox and wait for its agent to connect.

        Raise ``InvalidRequest`` if a grant is rejected, and ``Unavailable`` for any other failure.
        """
        assert self._backend is not None
        spec = self._build_spec()
        if PIP in spec.grants.hosts:
            spec = await asyncio.to_thread(allow_pip, spec)
        if self.max_tmp_bytes:
            self.tmp_loss = saved_tmp.NOT_SAVED
            if not await asyncio.to_thread(saved_tmp.offer_tmp, self._directory):
                self._earlier_tmp_loss = saved_tmp.NOT_SAVED
        with _listen(self._directory / SOCKET_DIR, "socket") as listener:
            execution = Execution(
                ref=self._ref,
                spec=spec,
                arguments=msgspec.json.encode([[self.image and self.image.python], {}]),
                image=None if self.image is None else self.image.mounted,
                keys=self._keys,
                single_use=True,
                outlives_processes=True,
            )
            self._execution = asyncio.create_task(self._backend.execute(execution, self), name="run sandbox")
            accepting = asyncio.create_task(
                asyncio.get_running_loop().sock_accept(listener), name="accept sandbox agent"
            )
            tasks = {accepting, self._execution}
            await asyncio.wait(tasks, timeout=START_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if not accepting.done():
                problem = self._startup_error()
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                raise problem
        if self.max_tmp_bytes:
            saved_tmp.forget_tmp(self._directory)
        reader, self._writer = await asyncio.open_unix_connection(sock=accepting.result()[0])
        self._reader_task = asyncio.create_task(self._read_messages(reader), name="read sandbox agent")

    def _startup_error(self) -> Exception:
        assert self._execution is not None
        if not self._execution.done():
            return Unavailable(f"the sandbox did not start within {START_SECONDS:g} seconds", hint="try again")
        error = self._execution.result().error
        if error is None:
            return Unavailable(
                "the sandbox exited during startup", hint="try again, or run `blixard doctor` to check this host"
            )
        kind = InvalidRequest if error.type == "GrantRefused" else Unavailable
        return kind(f"the sandbox cannot start: {error.message}", hint=error.hint)

    def _build_spec(self) -> JobSpec:
        spec = to_job_spec(self.record.asked)
        work, home, socket_dir = (str(self._directory / name) for name in (WORK, HOME, SOCKET_DIR))
        granted = spec.grants
        extra = extra_mounts(granted, self.record.asked.work_mount)
        grants = Grants(
            read=(*granted.read, socket_dir),
            write=(*granted.write, work, home, *(str(self._directory / name) for name in extra)),
            network=granted.network,
            hosts=granted.hosts,
            places={
                **granted.places,
                work: WORK_INSIDE,
                home: HOME_INSIDE,
                socket_dir: messages.SOCKET_DIR,
                **{str(self._directory / name): mount_path for name, mount_path in extra.items()},
            },
        )
        defaults = fail_fast_environment(granted) | e2b.get_e2b_environment(self.record)
        environment = {**defaults, **spec.environment, **self._secrets}
        return msgspec.structs.replace(spec, grants=grants, environment=environment)

    async def _read_messages(self, reader: asyncio.StreamReader) -> None:
        """Handle the agent's untrusted messages until it disconnects, then kill all processes."""
        assert self._execution is not None
        assert self._writer is not None
        assert self._backend is not None
        try:
            await self._handle_messages(reader)
        finally:
            self._writer.close()
            self._backend.interrupt(self._ref, StopReason.KILL)  # The agent may have disconnected without exiting.
            await self._execution
            self._on_stopped()

    async def _handle_messages(self, reader: asyncio.StreamReader) -> None:
        try:
            for number in itertools.count(1):
                length = messages.decode_length(await reader.readexactly(4))
                self._handle(messages.decode_agent_message(await reader.readexactly(length)))
                if number % MESSAGES_PER_YIELD == 0:
                    await asyncio.sleep(0)
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        except (ValueError, msgspec.DecodeError) as error:
            logger.warning("stopping the agent of %s after an invalid message: %s", self.record.id, error)

    def _on_stopped(self) -> None:
        self.contexts.mark_all_lost()
        for program in self.programs.values():
            program.end(ProgramState.LOST, problem=STOPPED)
        for future in self._pending_replies.values():
            if not future.done():
                future.set_exception(
                    Unavailable("the sandbox stopped during this call; its files are kept", hint="try again")
                )

    def _handle(self, message: messages.AgentMessage) -> None:
        match message:
            case messages.AgentReply(number=number):
                if (waiting := self._pending_replies.get(number)) is not None and not waiting.done():
                    waiting.set_result(message)
            case messages.Output(program=number, stream=stream, data=data):
                if (program := self._find(number)) is not None and stream in (1, 2):
                    program.add(stream, data)
            case messages.CellOutput(program=number, event=event):
                if (program := self._find(number)) is not None:
                    program.show(event)
            case messages.ContextEnded(context=context, exit_code=code):
                self.contexts.mark_lost(context, code)
            case messages.InputConsumed(program=number, count=count):
                if (program := self._find(number)) is not None:
                    program.grant_window(count)
            case messages.ProgramEnded(program=number, exit_code=code, is_output_open=is_open):
                if (program := self._find(number)) is not None:
                    program.record_exit(min(max(code, 0), 255), is_output_open=is_open)
            case messages.OutputClosed(program=number):
                if (program := self._find(number)) is not None:
                    program.stop_lingering(is_output_open=False)

    def _find(self, number: int) -> SandboxProgram | None:
        # Search in reverse, because most messages concern the latest program.
        return next((program for program in reversed(self.programs.values()) if program.number == number), None)

    async def finish(self, *, immediately: bool = False) -> None:
        """Stop the sandbox and wait until all its processes have exited. Idempotent.

        If ``immediately`` is true, send SIGKILL without sending SIGTERM first.
        """
        if self._reader_task is None:
            return
        assert self._backend is not None
        if not self._reader_task.done():
            for program in self.running:
                program.problem = program.problem or STOPPED
            keeps_tmp = self.max_tmp_bytes > 0 and self.pause is not None
            if not immediately:
                with contextlib.suppress(Unavailable, InvalidRequest, TimeoutError):  # the agent is untrusted
                    async with asyncio.timeout(GRACE_SECONDS + 2):
                        await self._request(messages.StopAll(next(self._numbers), GRACE_SECONDS, keeps_tmp), None)
            if keeps_tmp:
                await self._save_tmp()
            self._backend.interrupt(self._ref, StopReason.KILL)
        await self._reader_task

    async def _save_tmp(self) -> None:
        report = await saved_tmp.save_tmp(
            self._directory,
            self.pack(self.max_tmp_bytes, messages.PackTmp),
            lambda: self._request(messages.ReportTmp(next(self._numbers)), messages.TmpReport),
            self.max_tmp_bytes,
        )
        self.tmp_loss = saved_tmp.describe_loss(self.record, report, self.max_tmp_bytes) or self._earlier_tmp_loss

    def adopt(self, previous: SandboxRun) -> None:
        """Adopt the previous run's finished programs, and continue its numbering to avoid collisions."""
        self.programs, previous.programs = {**previous.programs, **self.programs}, {}
        self._numbers = previous._numbers

    def discard_all(self) -> None:
        """Discard all programs and their output."""
        for program in self.programs.values():
            program.spool.close()
        self.programs.clear()

    # -- ExecutionObserver -------------------------------------------------------------------------------------------

    def started(self, at: int) -> None:
        """Do nothing: the agent signals that it has started by connecting."""

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        """Log the agent's output. Forward Blixard's own messages, such as network denials, to running programs."""
        del at
        if stream is OutputStream.STDERR and data.startswith(MESSAGE_PREFIX.encode()):
            for program in self.running:
                program.add(2, data)
        else:
            logger.warning("agent of %s: %s", self.record.id, data.decode(errors="replace").rstrip())

    def called(self, call: JobCall) -> None:
        """Ignore job calls, which persistent sandboxes do not support."""

    # -- commands ----------------------------------------------------------------------------------------------------

    def _send(self, command: messages.AgentCommand) -> None:
        """Send a command without waiting for the reply."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(messages.encode_frame(command))

    async def _request(
        self, command: messages.AgentCommand, kind: type[T] | None, seconds: float = REPLY_TIMEOUT_SECONDS
    ) -> T:
        """Send a command and return the agent's reply.

        Raise ``InvalidRequest`` if the agent rejects it, and ``Unavailable`` if it times out or the run ends.
        """
        # While the run is stopping, wait for that to finish: an earlier retry would reach this run again.
        if self.has_stopped:
            raise Unavailable("the sandbox stopped during this call; its files are kept", hint="try again")
        future = self._pending_replies[command.number] = asyncio.get_running_loop().create_future()
        try:
            self._send(command)
            async with asyncio.timeout(seconds):
                reply = await future
        except TimeoutError:
            raise Unavailable("the sandbox is not responding", hint="pause the sandbox and try again") from None
        finally:
            del self._pending_replies[command.number]
        if reply.problem is not None and reply.is_full:
            raise StoreFull(f"the disk is full: {reply.problem[:1000]}", hint=FREE_SPACE_HINT)
        if reply.problem is not None:
            refusal = InvalidRequest(reply.problem[:1000], field=reply.field)
            raise with_reason(refusal, ErrorReason.MISSING_FILE) if reply.is_missing else refusal
        try:
            # If kind is None the result is None, which mypy cannot relate to T.
            return msgspec.msgpack.decode(reply.value, type=kind or type(None))  # type: ignore[return-value]  # above
        except msgspec.DecodeError as error:
            raise Unavailable(
                f"the sandbox sent an invalid reply: {error}", hint="pause the sandbox and try again"
            ) from error

    async def start_program(self, request: StartProgramRequest, spools: Path) -> SandboxProgram:
        """Start a program, or return the existing one if the request is a retry."""
        if (known := self.programs.get(request.id)) is not None:
            return known
        program = self.add_program(request, spools)
        command = messages.StartProgram(
            program.number,
            request.argv,
            request.directory,
            request.environment,
            request.input,
            interactive=request.interactive,
            terminal=None if request.terminal is None else (request.terminal.rows, request.terminal.columns),
            follow=request.wait > 0,
            leads_group=not request.id.startswith(e2b.PREFIX),
        )
        await self.begin(program, command)
        return program

    def add_program(self, request: StartProgramRequest, spools: Path) -> SandboxProgram:
        check_id(request.id)
        if len(self.running) >= MAX_PROGRAMS:
            raise LimitExceeded(
                f"the sandbox has reached its limit of {MAX_PROGRAMS} running programs",
                hint="stop some of the running programs",
            )
        for program in [program for program in self.programs.values() if not program.is_running][: -MAX_PROGRAMS + 1]:
            program.spool.close()
            del self.programs[program.request.id]
        program = self.programs[request.id] = SandboxProgram(
            next(self._numbers), request, spools, self._create_masker()
        )
        if self._earlier_tmp_loss is not None:
            program.spool.add(2, f"{MESSAGE_PREFIX}{self._earlier_tmp_loss}\n".encode())
            self._earlier_tmp_loss = None
        return program

    def _create_masker(self) -> Masker:
        return Masker([*self._secrets.values(), *(key.secret for key in self._keys.values())])

    async def begin(self, program: SandboxProgram, command: messages.AgentCommand) -> None:
        """Ask the agent to start a program, and unregister the program if that fails."""
        try:
            await self._request(command, None)
        except BaseException:
            program.end(ProgramState.LOST)
            program.spool.close()
            self.programs.pop(program.request.id, None)
            raise
        if program.request.timeout is not None and program.is_running and program.timer is None:
            program.timer = asyncio.get_running_loop().call_later(program.request.timeout, self._time_out, program)

    async def run_cell(self, request: RunCellRequest, spools: Path) -> SandboxProgram:
        """Start a cell, or return the existing one for a retry. Raise ``Conflict`` if the context is busy."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CELL_WAIT_SECONDS):
                while (
                    request.id not in self.programs
                    and (previous := self.contexts.get_running_cell(request.context)) is not None
                ):
                    await previous.wait()
        if (known := self.programs.get(request.id)) is not None:
            return known
        self.contexts.admit(request)
        cell = self.add_program(to_program_request(request), spools)
        cell.code = request.code[:MAX_SHOWN_CODE].encode(errors="replace").decode()
        self.contexts.enter(request.context, cell)
        try:
            await self.begin(cell, messages.RunCell(cell.number, request.context, request.code, request.wait > 0))
        except InvalidRequest:
            self.contexts.leave(request.context)
            raise
        return cell

    async def end_context(self, name: str) -> None:
        """Stop a context's interpreter, killing it if it does not exit in time. Idempotent."""
        for now in (False, True):
            if (is_gone := self.contexts.mark_stopping(name)) is None:
                return
            await self._request(messages.EndContext(next(self._numbers), name, now), None)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(GRACE_SECONDS):
                    await is_gone.wait()
                    return
        raise Unavailable("the context did not stop", hint="pause the sandbox and try again")

    def _time_out(self, program: SandboxProgram) -> None:
        if program.is_running:
            program.timed_out = True
            self.stop_program(program, f"it timed out after {format_duration(program.request.timeout)}")

    def close_abandoned_terminals(self) -> None:
        """Hang up terminals whose output no client is reading."""
        for program in self.running:
            if program.request.terminal is not None and time.monotonic() - program.read_at > ABANDONED_TERMINAL_SECONDS:
                self.stop_program(program, "the terminal was disconnected", signal.SIGHUP)

    def stop_program(self, program: SandboxProgram, problem: str, number: int = signal.SIGTERM) -> None:
        """Send a termination signal to the program, followed by SIGKILL after the grace period."""
        program.problem = program.problem or problem
        self.send_signal(program, number)
        asyncio.get_running_loop().call_later(GRACE_SECONDS, self.send_signal, program, signal.SIGKILL)

    def send_signal(self, program: SandboxProgram, number: int) -> None:
        if program.is_running:
            self._send(messages.SendSignal(0, program.number, number))
            program.stop_lingering()

    async def give_input(self, program: SandboxProgram, request: GiveInputRequest) -> int:
        """Send as much input as the program can accept. Return how many bytes of ``asked.data`` it has in total."""
        if not program.request.interactive and program.request.terminal is None:
            raise Conflict("the program does not accept further input", hint="start the program with interactive=True")
        self.extend_deadline()
        data, taken = await program.wait_for_input_window(request)
        self._send(messages.WriteInput(0, program.number, data, request.is_last and taken == len(request.data)))
        return taken

    def resize(self, program: SandboxProgram, size: TerminalSize) -> None:
        self._send(messages.ResizeTerminal(0, program.number, size.rows, size.columns))

    async def read_output(self, program: SandboxProgram, after: int, wait: float) -> ProgramOutput:
        """Return a program's output from position ``after``. Terminal output is discarded once it has been read."""
        if program.request.terminal is not None and after >= program.spool.size:
            self._send(messages.OutputRead(0, program.number, program.discard_output()))
        return await program.output(after, wait)

    def program(self, name: str) -> SandboxProgram:
        if (program := self.programs.get(name)) is None:
            raise NotFound(
                f"program {name!r} not found in the sandbox",
                hint=(f"only the {MAX_PROGRAMS} most recent programs are kept, and only until the sandbox host exits"),
            )
        return program

    async def read(self, path: str, at: int, *, may_see_processes: bool = True) -> messages.FileChunk:
        command = messages.ReadChunk(next(self._numbers), path, at, may_see_processes)
        return await self._request(command, messages.FileChunk)

    async def write(
        self,
        path: str,
        data: bytes,
        *,
        at: int,
        last: bool,
        key: str,
        files: Mapping[str, bytes] = MappingProxyType({}),
    ) -> None:
        """Write a chunk of a file, along with the small ``files``."""
        if not await self._request(
            messages.WriteChunk(next(self._numbers), path, data, at, last, key, dict(files)), bool
        ):
            raise Unavailable(
                f"the upload of {path} was interrupted because the sandbox stopped", hint="retry the upload"
            )

    async def discard_upload(self, path: str, key: str) -> None:
        """Release the disk space of an unfinished upload."""
        with contextlib.suppress(Unavailable):  # the run has ended, which also releases the space
            await self._request(messages.DiscardUpload(next(self._numbers), path, key), None)

    async def pack(self, max_bytes: int, kind: type[messages.PackFiles] = messages.PackFiles) -> AsyncIterator[bytes]:
        """Yield a snapshot of the sandbox's files, for which the caller must hold ``packing``, or of its ``/tmp``."""
        for count in itertools.count():
            chunk = await self._request(kind(next(self._numbers), not count, max_bytes), bytes)
            yield chunk
            if len(chunk) < messages.SNAPSHOT_CHUNK_BYTES:
                return

    async def unpack(self, path: str, max_bytes: int) -> None:
        await self._request(messages.UnpackFiles(next(self._numbers), path, max_bytes), None, UNPACK_SECONDS)

    async def arrange(self, request: ArrangeFilesRequest) -> None:
        await self._request(messages.ArrangeFiles(next(self._numbers), **msgspec.structs.asdict(request)), None)

    async def remove(self, path: str) -> None:
        await self._request(messages.RemovePath(next(self._numbers), path), None)

    async def list_directory(self, path: str, after: str | None) -> list[messages.DirectoryEntry]:
        return await self._request(
            messages.ListDirectory(next(self._numbers), path, after), list[messages.DirectoryEntry]
        )

    @contextlib.asynccontextmanager
    async def connect_port(self, port: int) -> AsyncIterator[socket.socket]:
        """Yield a connection to a sandbox port.

        Raise ``NotFound`` if nothing is listening, and ``LimitExceeded`` if too many connections are open.
        """
        if self._ports >= MAX_PORT_CONNECTIONS:
            raise LimitExceeded(
                f"the sandbox has reached its limit of {MAX_PORT_CONNECTIONS} port connections",
                hint="close some connections",
            )
        self._ports += 1
        try:
            with await self._open_port(port) as connected:
                yield connected
        finally:
            self._ports -= 1

    async def _open_port(self, port: int) -> socket.socket:
        number, loop = next(self._numbers), asyncio.get_running_loop()
        name = f"port-{number}"
        with self._listen(name) as accept:
            await self._request(messages.ConnectPort(number, port, f"{messages.SOCKET_DIR}/{name}"), None)
            try:
                async with asyncio.timeout(PORT_SECONDS):
                    connected = await accept()
                    try:
                        first = await loop.sock_recv(connected, 1)
                    except BaseException:
                        connected.close()
                        raise
            except TimeoutError:
                raise Unavailable(
                    f"the program on sandbox port {port} is not accepting connections",
                    hint="the program may be busy; try again",
                ) from None
        if first != messages.IS_OPEN:
            connected.close()
            raise NotFound(
                f"no program is listening on sandbox port {port}",
                hint="start a program on that port, or wait until it is ready",
            )
        return connected

    @contextlib.contextmanager
    def _listen(self, name: str) -> Iterator[Callable[[], Awaitable[socket.socket]]]:
        """Yield a function that accepts the agent's connection to the socket ``name``."""

        async def accept() -> socket.socket:
            return (await asyncio.get_running_loop().sock_accept(listener))[0]

        with _listen(self._directory / SOCKET_DIR, name) as listener:
            yield accept

    async def deleted_bytes(self, free: int) -> int:
        """Return the size of unlinked open files (see ``MeasureDeleted``), or 0 if the agent does not reply in time."""
        with contextlib.suppress(TimeoutError, Unavailable, InvalidRequest):
            async with asyncio.timeout(GRACE_SECONDS):
                return max(0, await self._request(messages.MeasureDeleted(next(self._numbers), free), int))
        return 0

    async def count_processes(self) -> int:
        return await self._request(messages.CountProcesses(next(self._numbers)), int, MEASURE_SECONDS)

    async def cpu_seconds(self) -> float:
        return await self._request(messages.MeasureCpuTime(next(self._numbers)), float, MEASURE_SECONDS)


def extra_mounts(granted: Grants, work_mount: str | None = None) -> dict[str, str]:
    """Return the ``LINKS`` whose mount paths do not overlap a granted path or the Python installation."""
    taken = (*granted.seen(), *layout.interpreter_directories(), layout.package_directory())
    mounts = {
        name: mount_path
        for name, (_, mount_path) in LINKS.items()
        if mount_path
        and not any(layout.is_subpath(path, mount_path) or layout.is_subpath(mount_path, path) for path in taken)
    }
    return (
        mounts
        if work_mount is None or work_mount in (WORK_INSIDE, *mounts.values())
        else mounts | {"custom": work_mount}
    )


@contextlib.contextmanager
def _listen(directory: Path, name: str) -> Iterator[socket.socket]:
    """Listen for the agent on a Unix socket in a directory that is read-only inside the sandbox."""
    path = directory / name
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, short_path(path) as address:
        listener.setblocking(False)
        listener.bind(address)
        path.chmod(0o666)
        listener.listen(1)
        try:
            yield listener
        finally:
            path.unlink(missing_ok=True)
