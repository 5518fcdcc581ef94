"""`blixard rerun ID --shell`: open a shell in a sandbox with a job's code, inputs and environment.

The shell runs on this host, in the backend that would run the job. A small program in the sandbox receives the slave
end of a pseudoterminal over a socket in a granted directory, and starts the shell on it. The master end is connected to
this terminal. Jobs in VMs are handled by ``vm_shell``.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import pty
import signal
import socket
import struct
import sys
import tempfile
import termios
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from blixard.cli.output import note
from blixard.cli.shell import vm_shell
from blixard.cli.shell.job_sandbox import check_shell_supported, rerun_command
from blixard.cli.shell.terminal import raw_terminal, window_size
from blixard.cli.streams import write_error, write_out
from blixard.client.async_client import AsyncClient
from blixard.domain.grants import InputFile
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.job_io.manifest import parse_manifest
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import CommandPayload, FunctionPayload, Payload, ScriptPayload
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MIB
from blixard.domain.spec import JobSpec
from blixard.errors import InvalidRequest, NotSupportedHere
from blixard.execution.backends.contract import BackendSettings, Execution, ExecutionBackend, OutputStream
from blixard.execution.backends.files.input_directory import build_directory
from blixard.execution.bundling.archive import unpack
from blixard.execution.worker.microvm import OwnedVmBackend
from blixard.infrastructure import ProductionInfrastructureFactory
from blixard.protocol.bulk import Recipe
from blixard.protocol.transport.file_bodies import open_file
from blixard.protocol.transport.transfers import transfer_all
lazy from blixard.config.settings import Settings

READ_BYTES = 32 * 1024
CONNECT_SECONDS = 60.0
PROGRAM = """
import fcntl, os, shutil, socket, sys, termios
link = socket.socket(socket.AF_UNIX)
link.connect(sys.argv[1])
terminal = socket.recv_fds(link, 1, 1)[1][0]
child = os.fork()
if child == 0:
    os.setsid()
    fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
    for number in (0, 1, 2):
        os.dup2(terminal, number)
    os.environ["PYTHONPATH"] = sys.argv[2]
    os.environ["TERM"] = sys.argv[3]
    shell = shutil.which("bash") or "/bin/sh"
    os.execv(shell, [shell, "-i"])
os.close(terminal)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) & 255)
"""
PROGRAM_WITH_CODE = PROGRAM.replace("sys.argv[2]", "os.path.dirname(os.path.abspath(__file__))")
SCRIPT = "blixard_shell.py"


async def open_shell(client: AsyncClient, job_id: str, settings: Settings) -> int:
    """Open the shell and return its exit code. The job itself is unchanged.

    Raises ``NotSupportedHere`` or ``InvalidRequest``.
    """
    if not sys.stdin.isatty():
        raise InvalidRequest(
            "--shell requires a terminal", field="--shell", hint="omit --shell to submit a copy of the job"
        )
    recipe = await client.recipe(job_id)
    check_shell_supported(recipe)
    if (image := recipe.spec.image) is not None:
        hint = f"run `blixard sandbox create debug --from-job {job_id}`, then `blixard sandbox shell debug`"
        if not image.if_missing:
            raise NotSupportedHere("--shell does not support jobs that use an image", hint=hint)
        note(f"the packages in the script header are not installed in this shell; to install them, {hint}")
    with tempfile.TemporaryDirectory(prefix="blixard-shell-") as name:
        directory = Path(name)
        backend = _create_backend(recipe.spec, settings, directory)
        await backend.start()
        try:
            note(
                f"opening a shell in the environment of {job_id} (isolation {recipe.spec.requirements.isolation}); "
                f"type `exit` to leave"
            )
            if command := rerun_command(recipe):
                note(f"the job runs: {command}")
            if isinstance(backend, OwnedVmBackend):
                execution = await prepare(client, recipe, directory, vm_shell.PROGRAM, vm_shell.WAITING)
                return await vm_shell.run_vm_shell(backend, execution)
            socket_dir = _make_socket_dir(directory)
            args = (str(socket_dir / "terminal"), "", os.environ.get("TERM", "dumb"))
            command_argv = (sys.executable, "-c", PROGRAM)
            execution = await prepare(
                client, recipe, directory, PROGRAM_WITH_CODE, command_argv, args, (str(socket_dir),)
            )
            return await run_shell(backend, execution, socket_dir / "terminal")
        finally:
            await backend.stop()


def _create_backend(spec: JobSpec, settings: Settings, directory: Path) -> ExecutionBackend:
    needs = spec.requirements
    in_vm = needs.isolation is Isolation.MAXIMUM or needs.vm_mode is not None
    if in_vm:  # A single shell needs no VM pool.
        settings = settings.model_copy(update={"vm": settings.vm.model_copy(update={"pool": 0, "service_vms": 0})})
    sandbox = settings.sandbox
    limits = BackendSettings(
        scratch=directory / "scratch",
        memory_mb=sandbox.memory // MIB,
        processes=sandbox.processes,
        disk_mb=sandbox.disk // MIB,
        open_files=sandbox.open_files,
    )
    limits.scratch.mkdir(mode=0o700)
    worker_type = WorkerType.MICROVM if in_vm else WorkerType.PROCESS
    backend = ProductionInfrastructureFactory(settings).create_backends(worker_type, limits)[needs.isolation]
    if missing := backend.info().missing.get(needs.isolation):
        raise NotSupportedHere(f"cannot open a shell because this host cannot run the job: {missing}")
    return backend


async def prepare(
    client: AsyncClient,
    recipe: Recipe,
    directory: Path,
    program: str,
    argv: tuple[str, ...],
    args: tuple[str, ...] = (),
    write: tuple[str, ...] = (),
) -> Execution:
    """Download the job's files and return an execution that runs a different program in the same environment.

    ``program`` replaces the code of a Python job, and ``argv`` is run for any other job. Both receive ``args`` as
    arguments. ``write`` lists additional writable paths.
    """
    blobs = await _fetch_inputs(client, recipe.inputs, directory)
    payload: Payload = CommandPayload(argv=argv)
    if isinstance(recipe.spec.payload, ScriptPayload | FunctionPayload) and (code := recipe.spec.payload.bundle):
        payload = ScriptPayload(path=SCRIPT, bundle=code)
        blobs[code] = await _unpack_bundle(client, code, directory, program)
    grants = recipe.spec.grants
    spec = msgspec.structs.replace(
        recipe.spec,
        payload=payload,
        retry=RetryPolicy(),
        timeout=None,
        heartbeat_timeout=None,
        grants=msgspec.structs.replace(grants, write=(*grants.write, *write)),
    )
    return Execution(
        ref=AttemptRef("shell", recipe.id, 1),
        spec=spec,
        arguments=msgspec.json.encode(args),
        inputs=recipe.inputs,
        blobs=blobs,
    )


def _make_socket_dir(directory: Path) -> Path:
    """Create the socket's directory. The sandbox runs as another user, so it is world-readable, under a random name."""
    socket_dir = directory / "link"
    socket_dir.mkdir()
    socket_dir.chmod(0o755)
    directory.chmod(0o755)
    return socket_dir


async def _fetch_inputs(client: AsyncClient, inputs: Sequence[InputFile], directory: Path) -> dict[str, Path]:
    """Download a job's input files and directories, and return their paths by their keys."""
    manifests = {item.key: parse_manifest(await client.get_blob(item.digest)) for item in inputs if item.is_directory}
    listed = {digest for manifest in manifests.values() for digest in manifest.digests}
    digests = list(listed | {item.digest for item in inputs})  # Deduplicate: downloaded files are read-only.
    paths = await transfer_all(digests, lambda digest: _fetch(client, digest, directory))
    blobs = dict(zip(digests, paths, strict=True))
    for key, manifest in manifests.items():
        blobs[key] = directory / "directories" / key
        await asyncio.to_thread(build_directory, manifest, blobs, blobs[key])
    return blobs


async def _fetch(client: AsyncClient, digest: str, directory: Path) -> Path:
    path = directory / digest
    async with open_file(path, "wb") as file:
        async for chunk in client.stream_blob(digest):
            await asyncio.to_thread(file.write, chunk)
    await asyncio.to_thread(path.chmod, 0o444)
    return path


async def _unpack_bundle(client: AsyncClient, digest: str, directory: Path, program: str) -> Path:
    archive = await _fetch(client, digest, directory)
    code = directory / "code"
    await asyncio.to_thread(_unpack_code, archive, code, program)
    return code


def _unpack_code(archive: Path, code: Path, program: str) -> None:
    """Unpack the job's code, and add the program that opens the shell."""
    unpack(archive, code)
    code.chmod(0o755)
    (code / SCRIPT).write_text(program)


class _ErrorPrinter:
    """An observer that prints only the backend's errors that prevent the shell from opening."""

    def started(self, at: int) -> None:
        return

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        write_error(data)

    def called(self, call: JobCall) -> None:
        return


async def run_shell(backend: ExecutionBackend, execution: Execution, path: Path) -> int:
    """Run the shell attached to this terminal and return its exit code."""
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_UNIX) as listener:
        _listen(listener, path)
        ending = asyncio.create_task(backend.execute(execution, _ErrorPrinter()), name="shell")
        connecting = asyncio.create_task(loop.sock_accept(listener), name="shell connects")
        try:
            await asyncio.wait({ending, connecting}, timeout=CONNECT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if not connecting.done():
                return _report_open_failure(await ending if ending.done() else None)
            peer, _ = connecting.result()
            return await _run_session(peer, ending)
        finally:
            for task in (ending, connecting):
                task.cancel()
            await asyncio.gather(ending, connecting, return_exceptions=True)


def _listen(listener: socket.socket, path: Path) -> None:
    listener.bind(str(path))
    path.chmod(0o777)
    listener.listen(1)
    listener.setblocking(False)


def _report_open_failure(outcome: Outcome | None) -> int:
    reason = outcome.error.message if outcome is not None and outcome.error is not None else "no response"
    note(f"error: failed to open the shell: {reason}")
    return 125


async def _run_session(peer: socket.socket, ending: asyncio.Task[Outcome]) -> int:
    master, slave = pty.openpty()
    try:
        _resize(master)
        peer.setblocking(True)
        socket.send_fds(peer, [b"t"], [slave])
    finally:
        os.close(slave)
        peer.close()
    try:
        with raw_terminal(), _forward_resizes(master):
            await _pump(master, ending)
    finally:
        os.close(master)
    outcome = await ending
    return 125 if outcome.exit_code is None else outcome.exit_code


class _KeyBuffer:
    """Buffers keystrokes for the shell. A blocking write could deadlock while the shell waits for us to read."""

    def __init__(self, master: int, on_end: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._master = master
        self._on_end = on_end
        self._typed = b""

    def start(self) -> None:
        self._loop.add_reader(sys.stdin.fileno(), self._read_keys)

    def stop(self) -> None:
        self._loop.remove_reader(sys.stdin.fileno())
        self._loop.remove_writer(self._master)

    def _read_keys(self) -> None:
        self._loop.remove_reader(sys.stdin.fileno())
        try:
            self._typed = os.read(sys.stdin.fileno(), READ_BYTES)
        except OSError:  # EIO: this terminal was closed
            self._typed = b""
        if self._typed:
            self._loop.add_writer(self._master, self._write_keys)
        else:
            self._on_end()

    def _write_keys(self) -> None:
        try:
            self._typed = self._typed[os.write(self._master, self._typed) :]
        except BlockingIOError:
            return
        except OSError:  # EIO: the shell has exited, which the reader also detects
            self._typed = b""
        if not self._typed:
            self._loop.remove_writer(self._master)
            self.start()


async def _pump(master: int, ending: asyncio.Task[Outcome]) -> None:
    """Relay input and output until the shell has exited and its output is drained."""
    loop = asyncio.get_running_loop()
    closed = asyncio.Event()
    os.set_blocking(master, False)

    def show() -> None:
        try:
            data = os.read(master, READ_BYTES)
        except BlockingIOError:
            return
        except OSError:  # EIO: the other end is closed
            data = b""
        if data:
            write_out(data)
        else:
            loop.remove_reader(master)
            closed.set()

    keys = _KeyBuffer(master, closed.set)  # Closing the master end sends the shell SIGHUP.
    loop.add_reader(master, show)
    keys.start()
    try:
        closing = asyncio.create_task(closed.wait(), name="shell: output")
        await asyncio.wait({ending, closing}, return_when=asyncio.FIRST_COMPLETED)
        if not closing.done():  # More output may still arrive.
            await asyncio.wait({closing}, timeout=1.0)
        closing.cancel()
    finally:
        loop.remove_reader(master)
        keys.stop()


@contextlib.contextmanager
def _forward_resizes(master: int) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGWINCH, _resize, master)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGWINCH)


def _resize(master: int) -> None:
    rows, columns = window_size()
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
