"""``Sandbox``, a persistent isolated environment for running commands and working with files."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, Self, TypeVar, Unpack, overload

import msgspec

from blixard.client.cells import CellResult, run_cell
from blixard.client.programs import OutputCollector, follow_blocking, follow_program
from blixard.client.sandboxes import NO_LABELS
from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.limits import POLL_SECONDS
from blixard.protocol.boxes import (
    DEFAULT_IDLE_SECONDS,
    DEFAULT_KEEP_SECONDS,
    FileView,
    ProgramOutput,
    ProgramView,
    SandboxState,
    SandboxView,
)
from blixard.protocol.cells import DEFAULT_CONTEXT, RunCellRequest
from blixard.protocol.images import NamedImage
from blixard.protocol.ports import DEFAULT_LINK_SECONDS
from blixard.sdk.async_sandbox import AsyncFiles
from blixard.sdk.connection import shared_client
from blixard.sdk.sandbox_requests import (
    CommandResult,
    SandboxOptions,
    TextReader,
    build_command_request,
    build_sandbox_request,
    create_sandbox,
    get_exit_code,
    make_command_result,
    text_callback,
    to_bytes,
)

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.client.blocking import Client


R = TypeVar("R")


class Program:
    """A command running in the background. It is terminated when its sandbox pauses."""

    def __init__(self, client: Client, sandbox: str, program: str) -> None:
        self.id = program
        self.files = Files(client, sandbox)
        self._client = client
        self._sandbox = sandbox
        self._after = 0
        self._text = TextReader()

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the command is running."""
        return get_exit_code(self._client.sandboxes.output(self._sandbox, self.id, after=self._after).program)

    def read(self, wait: float = 0.0) -> str:
        """Return new text from stdout and stderr, waiting up to ``wait`` seconds if there is none."""
        return self._text.read(self.look(wait))

    def look(self, wait: float = 0.0) -> ProgramOutput:
        """Return new output and the command's state, waiting up to ``wait`` seconds if there is no output."""
        output = self._client.sandboxes.output(self._sandbox, self.id, after=self._after, wait=wait)
        self._after = output.next
        return output

    def wait(self, *, check: bool = False) -> CommandResult:
        """Wait for the command to exit and return its result, including all output."""
        collector = OutputCollector()

        async def follow(client: AsyncClient) -> ProgramView:
            return await follow_program(client.sandboxes, self._sandbox, self.id, collector.add)

        return make_command_result(self._client.call(follow), collector, check=check)

    def write(self, data: str | bytes) -> None:
        """Write to standard input, blocking until the command can accept the data.

        The command must have been started with ``interactive=True``. Raises ``Conflict`` if it has exited.
        """
        self._client.sandboxes.give(self._sandbox, self.id, to_bytes(data))

    def end_input(self) -> None:
        """Close standard input."""
        self._client.sandboxes.give(self._sandbox, self.id, b"", is_last=True)

    def kill(self, signal: int = 9) -> None:
        """Send a signal to the command and its child processes."""
        self._client.sandboxes.signal(self._sandbox, self.id, signal)


class Commands:
    """Runs commands in a sandbox; available as ``box.commands``.

    A command is either a shell string or an argv list. By default it runs in the sandbox's working directory.
    """

    def __init__(self, client: Client, sandbox: str) -> None:
        self._client = client
        self._sandbox = sandbox

    @overload
    def run(
        self,
        command: str | Sequence[str],
        *,
        cwd: str = ".",
        env: Mapping[str, str] | None = None,
        stdin: str | bytes = b"",
        timeout: float | None = None,
        check: bool = False,
        on_output: Callable[[str], object] | None = None,
        background: Literal[False] = False,
    ) -> CommandResult: ...

    @overload
    def run(
        self,
        command: str | Sequence[str],
        *,
        background: Literal[True],
        cwd: str = ".",
        env: Mapping[str, str] | None = None,
        stdin: str | bytes = b"",
        timeout: float | None = None,
        interactive: bool = False,
    ) -> Program: ...

    def run(
        self,
        command: str | Sequence[str],
        *,
        cwd: str = ".",
        env: Mapping[str, str] | None = None,
        stdin: str | bytes = b"",
        timeout: float | None = None,
        check: bool = False,
        on_output: Callable[[str], object] | None = None,
        background: bool = False,
        interactive: bool = False,
    ) -> CommandResult | Program:
        """Run a command and return its result.

        If ``check`` is true, a non-zero exit code raises ``CommandFailed``. ``on_output`` is called with output as it
        arrives. Raises ``LimitExceeded`` if the output is too large to be returned in full.

        If ``background`` is true, a ``Program`` is returned immediately. Its standard input is ``stdin`` or, if
        ``interactive`` is true, the data passed to ``Program.write``.
        """
        request = build_command_request(
            command, cwd=cwd, env=env, stdin=stdin, timeout=timeout, background=background, interactive=interactive
        )
        if background:
            self._client.sandboxes.start(self._sandbox, request)
            return Program(self._client, self._sandbox, request.id)
        collector = OutputCollector(text_callback(on_output))
        sandboxes, waiting = self._client.sandboxes, msgspec.structs.replace(request, wait=POLL_SECONDS)
        ended = follow_blocking(
            sandboxes,
            self._sandbox,
            request.id,
            lambda: sandboxes.start(self._sandbox, waiting),
            collector.add,
            signal.SIGTERM,
        )
        return make_command_result(ended, collector, check=check)

    def list(self) -> list[ProgramView]:
        """Return the most recent commands and their states, including background commands."""
        return self._client.sandboxes.programs(self._sandbox)

    def connect(self, program: str) -> Program:
        """Attach to a background command by id, even if another client started it. Output is read from the start."""
        return Program(self._client, self._sandbox, program)


class Files:
    """Reads and writes a sandbox's files; available as ``box.files``.

    Paths are absolute, or relative to the sandbox's working directory. ``report`` receives the entries that a copy
    skips, which are otherwise logged.
    """

    def __init__(self, client: Client, sandbox: str, report: Callable[[str], object] | None = None) -> None:
        self._client = client
        self._sandbox = sandbox
        self._report = report

    def read(self, path: str) -> str:
        """Return the content of a text file. Raises ``InvalidRequest`` if it is not text."""
        return self._run(lambda files: files.read(path))

    def read_bytes(self, path: str) -> bytes:
        return self._run(lambda files: files.read_bytes(path))

    def write(self, path: str, data: str | bytes) -> None:
        """Write a file, creating its parent directories if necessary."""
        self._run(lambda files: files.write(path, data))

    def list(self, path: str = ".") -> list[FileView]:
        return self._run(lambda files: files.list(path))

    def remove(self, path: str) -> None:
        """Delete a file, or a directory and its contents."""
        self._run(lambda files: files.remove(path))

    def upload(
        self,
        local: str | os.PathLike[str],
        path: str | None = None,
        *,
        inside: str | os.PathLike[str] | None = None,
    ) -> None:
        """Copy a local file or directory into the sandbox, by default under its own name.

        If ``path`` is a directory, a file is copied into it. Modes and inner symlinks are kept. Other symlinks are
        skipped, except that one to a file in the directory ``inside`` becomes that file.
        """
        self._run(lambda files: files.upload(local, path, inside=inside))

    def download(self, path: str, local: str | os.PathLike[str]) -> None:
        """Copy a file, or a directory and its contents, from the sandbox to ``local``.

        If ``local`` is a directory, a file is copied into it. Modes and inner symlinks are kept, and other symlinks
        are skipped.
        """
        self._run(lambda files: files.download(path, local))

    def _run(self, work: Callable[[AsyncFiles], Coroutine[None, None, R]]) -> R:
        return self._client.ask(
            lambda client: work(AsyncFiles(client.sandboxes, self._sandbox, self._report)), waits=True
        )


class Sandbox:
    """A persistent sandbox. When idle, it pauses and keeps its files; the next call resumes it.

    Use ``create`` to start a sandbox and ``connect`` to attach to an existing one. An unnamed sandbox is temporary: it
    is deleted when its ``with`` block or the process exits.
    """

    def __init__(self, client: Client, view: SandboxView) -> None:
        self.id = view.id
        self.name = view.name
        self.commands = Commands(client, view.id)
        self.files = Files(client, view.id)
        self._client = client

    @classmethod
    def create(
        cls,
        name: str | None = None,
        *,
        files: Mapping[str, str | bytes] | None = None,
        idle_timeout: float = DEFAULT_IDLE_SECONDS,
        keep: float = DEFAULT_KEEP_SECONDS,
        client: Client | None = None,
        **options: Unpack[SandboxOptions],
    ) -> Self:
        """Create and start a sandbox. ``files`` maps paths to their initial content.

        The sandbox pauses after ``idle_timeout`` seconds of inactivity and is deleted ``keep`` seconds later.
        ``client`` defaults to a shared client built from the configuration. Raises ``Conflict`` if the name is in use.
        """
        client = client or shared_client()
        request, inputs = build_sandbox_request(name, files, idle_timeout, keep, options)
        return cls(client, client.call(lambda async_client: create_sandbox(async_client, request, inputs)))

    @classmethod
    def connect(cls, name: str, *, client: Client | None = None) -> Self:
        """Attach to an existing sandbox by name or id. Raises ``SandboxNotFound``."""
        client = client or shared_client()
        return cls(client, client.sandboxes.get(name))

    @classmethod
    def list(
        cls, *, labels: Mapping[str, str] = NO_LABELS, tag: str | None = None, client: Client | None = None
    ) -> list[SandboxView]:
        """Return the sandboxes that have not terminated, newest first.

        ``labels`` and ``tag`` filter the list. The label value ``*`` matches any value.
        """
        views = (client or shared_client()).sandboxes.list(labels=labels, tag=tag)
        return [view for view in views if view.state is not SandboxState.ENDED]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        if self.name is None:
            self.kill()

    def run_code(
        self,
        code: str,
        *,
        context: str = DEFAULT_CONTEXT,
        timeout: float | None = None,
        on_output: Callable[[str], object] | None = None,
    ) -> CellResult:
        """Run Python code and return its output. Variables persist across calls with the same ``context``.

        An exception in the code is returned as the result's ``error``. The code is interrupted after ``timeout``
        seconds. ``on_output`` is called with output as it arrives. Raises ``Conflict`` if the context is already
        running code.
        """
        request = RunCellRequest(id=new_id("cell"), code=code, context=context, timeout=timeout)
        return run_cell(self._client.sandboxes, self.id, request, text_callback(on_output))

    def end_context(self, context: str = DEFAULT_CONTEXT) -> None:
        """Stop a context's code and discard its variables. The next call starts a new interpreter."""
        self._client.sandboxes.end_context(self.id, context)

    def url(self, port: int, *, expires: float = DEFAULT_LINK_SECONDS) -> str:
        """Return a URL that opens a port of the sandbox in a browser and is valid for ``expires`` seconds.

        The service may listen on the sandbox's ``localhost``. In embedded mode, the URL works only on this host and
        only while this process is running.
        """
        link = self._client.sandboxes.link_port(self.id, port, seconds=expires)
        return link.url

    def info(self) -> SandboxView:
        """Return the sandbox's state, the ``reason`` for that state, and its permissions."""
        return self._client.sandboxes.get(self.id)

    def pause(self, *, keep_memory: bool = True) -> None:
        """Stop the sandbox, keeping its files. With maximum isolation and ``keep_memory``, also keep its processes."""
        self._client.sandboxes.pause(self.id, keep_memory=keep_memory)

    def resume(self, *, rollback: bool = False) -> SandboxView:
        """Resume a paused sandbox ahead of time, so that the next call does not have to wait for it to start.

        If its latest files are on a lost worker, ``rollback`` gives them up and resumes from the last pause.
        """
        return self._client.sandboxes.resume(self.id, rollback=rollback)

    def extend(
        self, *, keep: float | None = None, idle_timeout: float | None = None, drop_revoked: bool = False
    ) -> SandboxView:
        """Reset the sandbox's timers and update any timeouts that are passed. A paused sandbox stays paused.

        ``drop_revoked`` removes the grants that the namespace no longer has, and the image if its build needs one.
        """
        return self._client.sandboxes.extend(self.id, keep=keep, idle_timeout=idle_timeout, drop_revoked=drop_revoked)

    def snapshot(self, image: str) -> NamedImage:
        """Store the sandbox's image and files under a name, for ``Sandbox.create(image=...)``."""
        return self._client.sandboxes.snapshot(self.id, image)

    def fork(self, name: str | None = None) -> Self:
        """Create a sandbox with this one's options and files. Maximum isolation also copies processes and variables."""
        return type(self)(self._client, self._client.sandboxes.fork(self.id, name, temporary=name is None))

    def kill(self) -> None:
        """Terminate the sandbox permanently and delete its files. Idempotent."""
        self._client.sandboxes.end(self.id)
