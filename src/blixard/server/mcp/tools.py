"""The MCP tools, constrained by the limits that the user has set."""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import hashlib
import io
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec

from blixard.client.blocking import Client
from blixard.config.locations import platform_data_dir
from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.domain.network.host import PIP
from blixard.domain.network.offline import has_network_error
from blixard.domain.requirements import Isolation
from blixard.errors import Conflict, Forbidden, InvalidRequest, JobNotFound, LimitExceeded, SandboxNotFound
from blixard.protocol.boxes import ProgramState, SandboxState, SandboxView
from blixard.protocol.cells import RunCellRequest
from blixard.sdk.sandbox import Commands, Program, Sandbox
from blixard.sdk.sandbox_requests import build_command_request, request_from_spec
from blixard.server.mcp.copying.copy_in import copy_in
from blixard.server.mcp.copying.copy_out import copy_out
from blixard.server.mcp.copying.private_files import PrivateFiles
from blixard.server.mcp.copying.record_store import RecordStore
from blixard.server.mcp.following import RunningProgram, build_status_text
from blixard.server.mcp.images import fit_image, read_image
from blixard.server.mcp.jobs import CancelJob, ExplainJob, JobTools, ListJobs, SubmitJob, lru_put
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.messages import Object, ToolCall, text_block
from blixard.server.mcp.sandbox_files import SandboxFiles
from blixard.server.mcp.sharing import resolve_shared_path
from blixard.server.mcp.text import join_fitting, select_lines

CALL_SECONDS = 45.0
"""Time limit of a call. Clients time out after a minute."""
CELL = "cell"
"""Id prefix of Python code runs."""
PREFIX = "agent."
"""Name prefix of agents' sandboxes. Agents cannot use other sandboxes, which may have more permissions."""
PROGRAMS = ("run_code", "run_command", "submit_job")
"""Tools that can do anything that the grants allow a program to do."""
DESTRUCTIVE = (
    *("run_code", "run_command", "write_file", "copy_in", "copy_out"),
    *("delete_sandbox", "roll_back_sandbox", "cancel_job"),
)
"""Tools that can overwrite or destroy data without any grant."""
NARROW = "chosen-hosts"
"""Tag for sandboxes whose hosts the agent chose itself. They never receive additional grants later."""
PIP_FAILED = re.compile("No matching distribution found|Could not find a suitable TLS CA certificate bundle")
"""Errors that pip also prints without network. Such a sandbox lacks the certificates that Debian's pip looks for."""
OLD_INDEX = (
    "[If the user has changed pip's index, it applies once all sandboxes are paused and Blixard has been restarted.]"
)

SandboxName = Annotated[str | None, msgspec.Meta(description="Created on first use. Default: the project's.")]


class RunCommand(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Run a shell command in the sandbox and return its output and exit code.

    Files persist between commands, but shell variables do not. A command that takes longer than 45 seconds keeps
    running: call `wait` with the returned id.
    """

    command: Annotated[str, msgspec.Meta(description="Shell command, run with /bin/sh.")]
    sandbox: SandboxName = None
    cwd: Annotated[str, msgspec.Meta(description="Working directory in the sandbox.")] = "."
    timeout: Annotated[float | None, msgspec.Meta(description="Time limit in seconds.")] = None
    background: Annotated[bool, msgspec.Meta(description="Return immediately; use this for servers.")] = False


class RunCode(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Run Python code in the sandbox, as in a notebook: variables persist, and the last line's value is shown.

    Matplotlib figures are returned as images. `await` and `!command` work, as does `%pip install` if the user allows a
    package index. There is no standard input. Code that takes longer than 45 seconds keeps running: call `wait` with
    the returned id.
    """

    code: str
    sandbox: SandboxName = None
    timeout: Annotated[
        float | None,
        msgspec.Meta(description="Time limit in seconds, after which the code is interrupted; variables are kept."),
    ] = None


class Wait(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Return new output from running code, a command or a job, and its outcome once it has finished."""

    id: Annotated[str, msgspec.Meta(description="The id returned by run_code, run_command or submit_job.")]
    seconds: Annotated[float, msgspec.Meta(description="Maximum time to wait, in seconds.", ge=0, le=CALL_SECONDS)] = (
        CALL_SECONDS
    )
    stop: Annotated[bool, msgspec.Meta(description="First stop the command, code or job.")] = False


class ReadFile(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Read a text file, or a range of its lines, or an image in the sandbox."""

    path: str
    sandbox: SandboxName = None
    first_line: Annotated[int, msgspec.Meta(ge=1)] = 1
    lines: Annotated[int, msgspec.Meta(ge=1)] = 2000


class WriteFile(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Write a text file in the sandbox, creating parent directories and replacing any existing file."""

    path: str
    text: str
    sandbox: SandboxName = None


class ListFiles(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """List a directory in the sandbox."""

    path: str = "."
    sandbox: SandboxName = None


class CopyIn(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Copy a file or directory from a shared directory into the sandbox, replacing files of the same names."""

    source: Annotated[str, msgspec.Meta(description="Path on the user's machine.")]
    target: Annotated[str | None, msgspec.Meta(description="Path of the copy. Default: the same name.")] = None
    sandbox: SandboxName = None
    exclude: Annotated[list[str], msgspec.Meta(description="Names, paths or globs to skip, such as .venv.")] = []


class CopyOut(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Copy a file or directory from the sandbox to a shared directory.

    Over the original, it writes only what you changed, and refuses if the user changed the same file. It replaces only
    files that were copied before, never deletes, and never changes an existing .git.
    """

    source: Annotated[str, msgspec.Meta(description="Path in the sandbox.")]
    target: Annotated[str, msgspec.Meta(description="Path of the copy on the user's machine.")]
    sandbox: SandboxName = None
    exclude: Annotated[list[str], msgspec.Meta(description="As in copy_in. Skip caches, such as __pycache__.")] = []


class CreateSandbox(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Create an additional sandbox with its own limits. Rarely needed: tools create a named sandbox on first use."""

    name: Annotated[str | None, msgspec.Meta(description="Default: a generated name, returned in the response.")] = None
    allow_net: Annotated[
        list[str] | None,
        msgspec.Meta(description="Allowed hosts, as HOST:PORT. Default: all hosts allowed by the user."),
    ] = None
    memory_mb: Annotated[
        int | None, msgspec.Meta(description="Memory limit in MiB. Default: the user's configured limit.")
    ] = None


class ListSandboxes(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """List the sandboxes that agents have created, with the reason for the state of each."""


class PauseSandbox(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Stop a sandbox's processes and keep its files. The next call resumes it. Idle sandboxes pause automatically."""

    sandbox: SandboxName = None


class RollBackSandbox(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Resume a sandbox whose worker is lost, discarding the changes since its last pause. Ask the user first."""

    sandbox: SandboxName = None


class DeleteSandbox(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Permanently delete a sandbox and its files. Rarely needed: idle sandboxes pause automatically."""

    sandbox: str


class Toolset:
    """The tools of one agent.

    The default sandbox is named after the path ``project``. Only agents with the same ``owner`` share sandboxes.
    The records of copies are kept in ``data_dir``, or else in the default data directory.
    """

    def __init__(
        self, client: Client, limits: AgentLimits, project: Path, owner: str = "", data_dir: Path | None = None
    ) -> None:
        self._records = RecordStore(data_dir or Path(platform_data_dir()))
        self._prefix = f"{PREFIX}{_short_hash(owner)}." if owner else PREFIX
        self._client = client
        self._limits = limits
        self._private = PrivateFiles(limits.private, limits.shared or ())
        self._project = f"{re.sub(r'[^A-Za-z0-9_-]+', '-', project.name)[:40] or 'project'}-{_short_hash(str(project))}"
        self._create_lock = threading.Lock()
        self._running: dict[str, RunningProgram] = {}
        self._awaited: dict[str, ToolCall] = {}
        """The call that is waiting for each program or job."""
        # Argument types vary, hence Any. The flag marks read-only tools.
        self._table: dict[str, tuple[type[Any], Callable[[Any, ToolCall], list[Object]], bool]] = {
            "run_code": (RunCode, self._run_code, False),
            "run_command": (RunCommand, self._run_command, False),
            "wait": (Wait, self._wait, False),
            "read_file": (ReadFile, self._read_file, True),
            "write_file": (WriteFile, self._write_file, False),
            "list_files": (ListFiles, self._list_files, True),
            "copy_in": (CopyIn, self._copy_in, False),
            "copy_out": (CopyOut, self._copy_out, False),
            "create_sandbox": (CreateSandbox, self._create_sandbox, False),
            "list_sandboxes": (ListSandboxes, self._list_sandboxes, True),
            "pause_sandbox": (PauseSandbox, self._pause_sandbox, False),
            "roll_back_sandbox": (RollBackSandbox, self._roll_back_sandbox, False),
            "delete_sandbox": (DeleteSandbox, self._delete_sandbox, False),
        }
        self._jobs = JobTools(client, limits.spec, self._open_files, self._project)
        if limits.jobs:
            self._table |= {
                "submit_job": (SubmitJob, lambda params, call: _text_blocks(self._jobs.submit(params, call)), False),
                "list_jobs": (ListJobs, lambda params, _: _text_blocks(self._jobs.jobs(params)), True),
                "cancel_job": (CancelJob, lambda params, _: _text_blocks(self._jobs.cancel(params.id)), False),
                "explain_job": (ExplainJob, lambda params, _: _text_blocks(self._jobs.explain(params.id)), True),
            }
        if limits.shared is None:
            del self._table["copy_in"], self._table["copy_out"]
        self.names = list(self._table)

    @property
    def instructions(self) -> str:
        """Usage instructions that clients show to the agent."""
        return self._limits.build_instructions()

    def describe(self) -> list[Object]:
        """Return the tools for `tools/list`, always in the same order."""
        described: list[Object] = []
        for name, (kind, _, is_reading) in self._table.items():
            parts = msgspec.json.schema_components([kind], ref_template="#/$defs/{name}")[1]
            schema = _strip_null(parts.pop(kind.__name__)) | ({"$defs": parts} if parts else {})
            description = schema.pop("description")
            schema.pop("title", None)
            hints = {"readOnlyHint": is_reading, **self._annotations(name)}
            described.append({"name": name, "description": description, "inputSchema": schema, "annotations": hints})
        return described

    def _annotations(self, name: str) -> Object:
        """Return the annotations that clients use to decide on confirmation, given the current grants."""
        grants = self._limits.spec.grants
        has_network = name in PROGRAMS and bool(grants.network or grants.hosts)
        is_destructive = name in DESTRUCTIVE or has_network or (name in PROGRAMS and bool(grants.write))
        return {"destructiveHint": is_destructive, "openWorldHint": has_network}

    def call(self, name: str, arguments: object, call: ToolCall) -> list[Object]:
        """Run a tool and return its content. Raises ``OSError``, or ``BlixardError`` with a message for the agent."""
        kind, serve, _ = self._table[name]
        if isinstance(arguments, dict):  # some clients send null for omitted arguments, and strings for numbers
            arguments = {name: value for name, value in arguments.items() if value is not None}
        try:
            params = msgspec.convert(arguments, kind, strict=False)
        except msgspec.ValidationError as error:
            raise InvalidRequest(
                f"{name}: {error}", hint=f"valid arguments: {', '.join(kind.__struct_encode_fields__)}"
            ) from None
        return serve(params, call)

    # -- sandboxes -----------------------------------------------------------------------------------------------------

    def _sandbox(self, name: str | None) -> Sandbox:
        """Return the agent's sandbox with this name, creating it if necessary."""
        full = self._prefix + check_id(name or self._project, field="sandbox")
        with self._create_lock:
            try:
                view = self._client.sandboxes.get(full)
            except SandboxNotFound:
                return self._create(full)
            found = Sandbox(self._client, view)
            if view.state is SandboxState.ENDED:
                return self._create(full)
            if excess := self._excess_permissions(view.grants, view.secrets):
                raise Forbidden(
                    f"the sandbox has access to {', '.join(sorted(excess))}, which the user no longer allows",
                    hint=(
                        f"use another name, or {self._limits.option_hint('allow-host', '…')}, or ask the user to "
                        f"run: blixard sandbox delete {full}"
                    ),
                )
            if self._limits.spec.requirements.in_vm and view.isolation is not Isolation.MAXIMUM:
                hint = "use another name, or delete it (delete_sandbox)"
                raise Conflict("the sandbox was not created with maximum isolation", hint=hint)
            if not set(self._image_tags()) <= set(view.tags):
                raise Conflict(
                    f"the sandbox was not created with the image {self._limits.spec.requirements.image}",
                    hint="use another name, or delete it (delete_sandbox)",
                )
            if NARROW not in view.tags and self._missing_permissions(view):
                allowed = request_from_spec(self._limits.spec)
                self._client.sandboxes.extend(found.id, grants=allowed.grants, secrets=allowed.secrets)
            if view.idle_timeout != self._limits.idle_timeout:
                found.extend(idle_timeout=self._limits.idle_timeout)
            self._records.touch(found.id)
            return found

    def _image_tags(self) -> tuple[str, ...]:
        """Return the tag that records the name of the image that the user chose, if any."""
        name = self._limits.spec.requirements.image
        return () if name is None else (f"mcp.image={name}",)

    def _excess_permissions(self, grants: Grants, secrets: Sequence[str] = ()) -> set[str]:
        """Return the permissions that the user does not allow."""
        allowed = self._limits.spec
        hosts = grants.hosts if allowed.grants.network else ()
        return (
            _describe_permissions(grants, secrets) - _describe_permissions(allowed.grants, allowed.secrets) - set(hosts)
        )

    def _missing_permissions(self, view: SandboxView) -> set[str]:
        """Return the permissions that the user allows and the sandbox does not have."""
        allowed = self._limits.spec
        return _describe_permissions(allowed.grants, allowed.secrets) - _describe_permissions(view.grants, view.secrets)

    def _explain_network(self, sandbox_ref: str, output: str) -> str:
        """Return a hint on how to allow network access, if the output shows that a host was unreachable."""
        if not PIP_FAILED.search(output) and not has_network_error(output):
            return ""
        view = self._client.sandboxes.get(sandbox_ref)
        hosts = view.grants.hosts
        if PIP in hosts and not has_network_error(output):
            return OLD_INDEX
        if view.grants.network or (hosts and not has_network_error(output)):
            return ""
        lacks = f"can only reach {', '.join(hosts)}" if hosts else "has no network"
        if self._missing_permissions(view):
            return (
                f"[The sandbox {lacks} because it was created with that restriction. Call create_sandbox without "
                "allow_net to get a sandbox with all permitted access.]"
            )
        more = self._limits.option_hint("allow-host", "HOST:PORT" if PIP in hosts else "pip")
        return f"[The sandbox {lacks}. To change that, {more}]"

    def _create(self, full: str, hosts: Sequence[str] | None = None, memory_mb: int | None = None) -> Sandbox:
        count = len(self._list_owned_sandboxes())
        if count >= self._limits.max_sandboxes:
            raise LimitExceeded(
                f"sandbox limit reached: agents have {count} sandboxes; the user allows {self._limits.max_sandboxes}",
                hint="reuse an existing sandbox (list_sandboxes), or delete one (delete_sandbox)",
            )
        tags = (*self._limits.spec.tags, *self._image_tags())
        request = request_from_spec(self._limits.spec, name=full, tags=tags, idle_timeout=self._limits.idle_timeout)
        if hosts is not None:
            grants = msgspec.structs.replace(request.grants, hosts=tuple(hosts), network=False)
            request = msgspec.structs.replace(request, grants=grants, tags=(*request.tags, NARROW))
        if memory_mb is not None:
            request = msgspec.structs.replace(request, memory_mb=memory_mb)
        return Sandbox(self._client, self._client.sandboxes.create(request))

    def _create_sandbox(self, params: CreateSandbox, call: ToolCall) -> list[Object]:
        del call
        max_memory = self._limits.spec.requirements.memory_mb
        if excess := sorted(self._excess_permissions(Grants(hosts=tuple(params.allow_net or ())))):
            raise Forbidden(
                f"the user does not allow {', '.join(excess)}",
                hint=self._limits.option_hint("allow-host", *excess),
            )
        if max_memory is not None and (params.memory_mb or 0) > max_memory:
            raise Forbidden(
                f"memory limit too high: the user allows {max_memory} MiB",
                hint=self._limits.option_hint("memory", str(params.memory_mb)),
            )
        name = check_id(params.name or new_id("sandbox"), field="name")
        with self._create_lock:
            view = self._create(self._prefix + name, params.allow_net, params.memory_mb).info()
        reach = ", ".join(sorted(_describe_permissions(view.grants, view.secrets))) or "no network and no host files"
        return [text_block(f"{name} is {view.state}. It may use: {reach}.")]

    def _pause_sandbox(self, params: PauseSandbox, call: ToolCall) -> list[Object]:
        del call
        name = check_id(params.sandbox or self._project, field="sandbox")
        view = self._client.sandboxes.pause(self._prefix + name)
        if view.isolation is Isolation.MAXIMUM:
            return [text_block(f"{name} is paused. Its files, programs and variables are kept.")]
        loss = "" if view.tmp_loss is None else f", but {view.tmp_loss}"
        return [text_block(f"{name} is paused. Its files are kept{loss}; its programs and variables are lost.")]

    def _roll_back_sandbox(self, params: RollBackSandbox, call: ToolCall) -> list[Object]:
        del call
        name = check_id(params.sandbox or self._project, field="sandbox")
        if not self._client.sandboxes.get(self._prefix + name).is_stranded:
            return [text_block(f"{name} has its latest files; nothing was rolled back.")]
        self._client.sandboxes.resume(self._prefix + name, rollback=True)
        return [text_block(f"{name} is running, with the files of its last pause.")]

    def _list_owned_sandboxes(self) -> dict[str, str]:
        views = Sandbox.list(client=self._client)
        named = [(view.name or "", view.reason) for view in views]
        return {name.removeprefix(self._prefix): reason for name, reason in named if name.startswith(self._prefix)}

    def _list_sandboxes(self, params: ListSandboxes, call: ToolCall) -> list[Object]:
        del params, call
        lines = [
            f"{name}{' (the project)' * (name == self._project)}: {reason}"
            for name, reason in self._list_owned_sandboxes().items()
        ]
        return [text_block(join_fitting(lines) or "No sandboxes yet; one is created when you first run a command.")]

    def _delete_sandbox(self, params: DeleteSandbox, call: ToolCall) -> list[Object]:
        del call
        sandbox = Sandbox.connect(self._prefix + check_id(params.sandbox, field="sandbox"), client=self._client)
        sandbox.kill()
        self._records.remove(sandbox.id)
        return [text_block(f"{params.sandbox} and its files were deleted.")]

    # -- commands ------------------------------------------------------------------------------------------------------

    def _run_command(self, params: RunCommand, call: ToolCall) -> list[Object]:
        request = build_command_request(params.command, cwd=params.cwd, timeout=params.timeout)
        with self._exclusive_wait(request.id, call):
            sandbox_ref = self._sandbox(params.sandbox)
            self._client.sandboxes.start(sandbox_ref.id, request)
            running = self._track_program(sandbox_ref.id, request.id)
            return self._follow(running, 0.0 if params.background else call.seconds, call, ends=True)

    def _run_code(self, params: RunCode, call: ToolCall) -> list[Object]:
        request = RunCellRequest(id=new_id(CELL), code=params.code, timeout=params.timeout)
        with self._exclusive_wait(request.id, call):
            sandbox_ref = self._sandbox(params.sandbox)
            self._begin_code(sandbox_ref.id, request, call)
            return self._follow(self._track_program(sandbox_ref.id, request.id), call.seconds, call, ends=True)

    def _begin_code(self, sandbox_ref: str, request: RunCellRequest, call: ToolCall) -> None:
        """Submit code, retrying while earlier code is still running, since agents make calls in parallel.

        Each attempt blocks briefly, so this is not a busy loop.
        """
        while True:
            try:
                self._client.sandboxes.run_cell(sandbox_ref, request)
            except Conflict:
                if call.cancelled.is_set() or not call.seconds:
                    self._check_no_code_runs(sandbox_ref)
                    raise
            else:
                return

    def _check_no_code_runs(self, sandbox_ref: str) -> None:
        for program in self._client.sandboxes.programs(sandbox_ref):
            if program.state is ProgramState.RUNNING and program.id.startswith(f"{CELL}_"):
                raise Conflict(
                    "this code did not run, because earlier code is still running",
                    hint=f"call `wait` with the id {program.id}, and with `stop` to interrupt it; or use run_command",
                )

    def _track_program(self, sandbox_ref: str, program: str) -> RunningProgram:
        explain = functools.partial(self._explain_network, sandbox_ref)
        is_code = program.startswith(f"{CELL}_")
        return RunningProgram(
            Program(self._client, sandbox_ref, program), Commands(self._client, sandbox_ref), explain, is_code=is_code
        )

    @contextlib.contextmanager
    def _exclusive_wait(self, name: str, call: ToolCall) -> Iterator[None]:
        """Allow only one waiting call per program or job: output is returned once, and a task reuses the id."""
        if self._awaited.setdefault(name, call) is not call:
            raise Conflict(
                f"another call is already waiting for {name}", hint="the output will be in that call's response"
            )
        call.subject = name
        try:
            yield
        finally:
            del self._awaited[name]

    def _follow(self, running: RunningProgram, seconds: float, call: ToolCall, *, ends: bool) -> list[Object]:
        lru_put(self._running, running.program.id, running)
        try:
            return running.follow(seconds, call, stop_on_cancel=ends)
        finally:
            if running.is_finished:
                self._running.pop(running.program.id, None)

    def _wait(self, params: Wait, call: ToolCall) -> list[Object]:
        seconds = call.seconds if call.is_unlimited else min(params.seconds, call.seconds)
        call.wait_ends_at = time.time() + min(seconds, CALL_SECONDS)
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self._exclusive_wait(params.id, call))
            except Conflict:
                if not params.stop:
                    raise
                self._stop(params.id)
                return [text_block(f"{params.id} was told to stop. The call that is waiting for it gets its output.")]
            if params.stop:  # Only now, because the stop ends an earlier wait, which would then go unnoticed.
                self._stop(params.id)
            if self._is_job(params.id):
                output, end = self._jobs.wait(params.id, seconds, call)
                return _text_blocks([build_status_text(output, end), end])
            return self._follow(self._get_program(params.id), seconds, call, ends=False)

    def _stop(self, name: str) -> None:
        if not self._is_job(name):
            self._get_program(name).program.kill(signal.SIGTERM)
            return
        with contextlib.suppress(Conflict):  # the job has already finished
            self._jobs.cancel(name)

    def _get_program(self, name: str) -> RunningProgram:
        running = self._running.get(name) or self._find(name)
        if running is None:
            raise InvalidRequest(f"command {name!r} not found", hint="commands are stopped when their sandbox pauses")
        return running

    def _is_job(self, name: str) -> bool:
        return name.startswith("job_") and self._limits.jobs

    def _find(self, name: str) -> RunningProgram | None:
        """Find a program that a previous server process started."""
        location = self._locate(name)
        return None if location is None else self._track_program(self._sandbox(location[0]).id, name)

    def _locate(self, name: str) -> tuple[str, dt.datetime] | None:
        """Return the sandbox and start time of a program, or None."""
        for sandbox_ref in self._list_owned_sandboxes():
            for program in self._client.sandboxes.programs(self._prefix + sandbox_ref):
                if program.id == name:
                    return sandbox_ref, program.started_at
        return None

    def started_at(self, name: str) -> dt.datetime | None:
        """Return the start time of a program or job that ``wait`` accepts, or None if it does not exist."""
        if self._is_job(name):
            with contextlib.suppress(JobNotFound):
                return self._jobs.created_at(name)
            return None
        found = self._locate(name)
        return None if found is None else found[1]

    # -- files ---------------------------------------------------------------------------------------------------------

    def _open_files(self, sandbox: str | None, call: ToolCall) -> SandboxFiles:
        return SandboxFiles(self._client, self._sandbox(sandbox).id, call)

    def _read_file(self, params: ReadFile, call: ToolCall) -> list[Object]:
        data = self._open_files(params.sandbox, call).read(params.path)
        if (image := read_image(data)) is not None:
            if not image.problem:
                return [image.content]
            smaller = fit_image(self._sandbox(params.sandbox).commands, params.path)
            if smaller is None:
                return [text_block(f"{params.path} is too large to show: {image.problem}")]
            return [text_block(f"{params.path} was downscaled because {image.problem}"), smaller.content]
        try:
            lines = io.StringIO(data.decode()).readlines()
        except UnicodeDecodeError:
            raise InvalidRequest(
                f"{params.path} is not a text file or a valid image",
                hint="inspect the file with a command or Python code",
            ) from None
        return [text_block(select_lines(lines, params.first_line, params.lines))]

    def _write_file(self, params: WriteFile, call: ToolCall) -> list[Object]:
        self._open_files(params.sandbox, call).write(params.path, params.text.encode())
        return [text_block(f"Wrote {params.path}.")]

    def _list_files(self, params: ListFiles, call: ToolCall) -> list[Object]:
        entries = self._open_files(params.sandbox, call).list_directory(params.path)
        lines = [f"{entry.name}{'/' * (entry.kind == 'directory')}\t{entry.size}" for entry in entries]
        return [text_block(join_fitting(lines) or "It is empty.")]

    def _copy_in(self, params: CopyIn, call: ToolCall) -> list[Object]:
        source = resolve_shared_path(params.source, self._limits)
        target = source.name if params.target is None else params.target
        files = self._open_files(params.sandbox, call)
        return [text_block(copy_in(files, self._records, source, target or ".", params.exclude, self._private))]

    def _copy_out(self, params: CopyOut, call: ToolCall) -> list[Object]:
        target = resolve_shared_path(params.target, self._limits)
        files = self._open_files(params.sandbox, call)
        return [text_block(copy_out(files, self._records, params.source, target, params.exclude, self._private))]


def _short_hash(text: str) -> str:
    """Return a short hash of a text, for making names unique."""
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def _strip_null(schema: Object) -> Object:
    """Remove ``null`` and ``default`` from a schema, since some clients treat them as required values.

    ``nullable`` is not a JSON Schema keyword, but smolagents treats every argument without it as required.
    """
    properties = {}
    for name, definition in schema["properties"].items():
        kinds = [kind for kind in definition.get("anyOf", ()) if kind != {"type": "null"}]
        kept = {key: value for key, value in definition.items() if key not in ("default", "anyOf")}
        optional = {} if name in schema.get("required", ()) else {"nullable": True}
        properties[name] = kept | (kinds[0] if len(kinds) == 1 else {"anyOf": kinds} if kinds else {}) | optional
    return schema | {"properties": properties}


def _describe_permissions(grants: Grants, secrets: Sequence[str]) -> set[str]:
    """Return a description of each permission of a sandbox."""
    network = {"the whole network"} if grants.network else set()
    files = {*grants.read, *grants.write, *(f"{path} for writing" for path in grants.write)}
    return {*network, *grants.hosts, *files, *(f"the secret {name}" for name in secrets)}


def _text_blocks(texts: Sequence[str]) -> list[Object]:
    return [text_block(value) for value in texts]
