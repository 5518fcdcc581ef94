"""The backend for WASI commands and exported functions, which run in separate executor processes. See DESIGN.md."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from blixard.domain.artifact import OUTPUT
from blixard.domain.job_io.job_call import JobReply
from blixard.domain.outcome import Outcome
from blixard.domain.payload import WasmPayload
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
from blixard.errors import NotSupportedHere
from blixard.execution.backends.attempt import Attempt
from blixard.execution.backends.contract import BackendInfo, BackendSettings, OutputStream
from blixard.execution.backends.files.output_files import receive_working_directory
from blixard.execution.backends.files.output_limits import is_full
from blixard.execution.backends.files.work_files import FileStates, WorkRules, extract_files, snapshot_files
from blixard.execution.backends.outcomes import fail_on_save_error, format_save_error, lost_outcome, refusal_error
from blixard.execution.backends.packets import close_all
from blixard.execution.backends.readiness import run_until_stopped
from blixard.execution.backends.task_backend import TaskAttempt, TaskBackend, TaskRunner
from blixard.execution.backends.wasm.compilation import ModuleCompiler, wait_for_exit
from blixard.execution.backends.wasm.confinement import probe
from blixard.execution.backends.wasm.host import WasmProcess, ZygoteHost, ZygoteLost
from blixard.execution.backends.wasm.messages import (
    NOT_READY,
    ModuleEnding,
    ModuleLimits,
    RunReport,
    RunRequest,
    Tag,
    decode_report,
)
from blixard.execution.backends.wasm.module_cache import CompiledModule, ModuleCache
from blixard.execution.backends.wasm.outcomes import outcome_from_crash, outcome_from_report
from blixard.execution.backends.wasm.preparation import (
    SHARED_WORK,
    module_path,
    needs_no_files,
    needs_sandbox,
    plan_call,
    prepare_sandbox,
    prepare_shared_directory,
    remove_job_directory,
    work_preopens,
)
from blixard.execution.backends.zygote.messages import Exited, SpawnFailed
from blixard.system.descriptors import O_NOATIME

MAX_RUNS_PER_EXECUTOR = 5_000
"""Number of runs after which an executor is replaced, to bound memory leaks in the runtime."""
INTERRUPT_SECONDS = 0.05
"""How long a module has to honor an epoch interruption before its executor is killed. Host calls do not check it."""
STREAM_AFTER_SECONDS = 0.005
"""Delay after which a run's output is streamed. A shorter run sends its output with the report."""
MAX_SETUP_SECONDS = 60.0
"""Timeout for creating a sandbox. The job's own timeout starts afterwards."""
_NOATIME_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | O_NOATIME | os.O_CLOEXEC
_TIMESTAMP_GRANULARITY_NS = 3_000_000_000
"""Longer than the timestamp granularity of any file system."""


class _ModuleRun(TaskRunner):
    """One run of a module in one executor. ``report`` resolves when the run ends, to None if the executor died."""

    def __init__(self, attempt: TaskAttempt, child: WasmProcess, request: RunRequest) -> None:
        super().__init__(attempt)
        self.report: asyncio.Future[RunReport | None] = self._loop.create_future()
        self._child = child
        self._request = request
        self._setup: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        self.attempt.runner = self
        self._child.gone.add_done_callback(self._on_child_exit)
        self._child.request(self._request, self._handle_frame)
        if not self._request.announce:
            self._begin_guest()
        else:
            self._setup = self._loop.call_later(MAX_SETUP_SECONDS, self._child.kill)
            self._timers.append(self._setup)

    def finish(self) -> None:
        self._child.gone.remove_done_callback(self._on_child_exit)
        self._child.on_frame = None
        self.has_ended = True
        self.stop_timers()

    def check_timeouts(self) -> None:
        self._child.read()  # a late timer must not time out a job that finished in time
        if not self.report.done():
            super().check_timeouts()

    def reclaim_unstarted(self) -> list[Attempt]:
        """Read any pending report, because a job that has finished cannot be interrupted."""
        self._child.read()
        return super().reclaim_unstarted()

    def terminate(self) -> None:
        """Stop the module through epoch interruption, and kill its process if that fails."""
        self._child.interrupt(self._request.number)
        self._timers.append(self._loop.call_later(INTERRUPT_SECONDS, self._kill_if_running))

    def kill(self) -> None:
        """Call ``terminate``, which no module can ignore and which keeps the executor reusable."""
        self.terminate()

    def reply(self, attempt: Attempt, reply: JobReply) -> None:
        """Do nothing, because modules never wait for replies."""

    def _kill_if_running(self) -> None:
        self._child.read()  # on a busy host, the report may have arrived but not been read
        if not self.report.done():
            self._child.kill()

    def _begin_guest(self) -> None:
        self.start_timers()
        self._timers.append(self._loop.call_later(STREAM_AFTER_SECONDS, self._stream_output))

    def _stream_output(self) -> None:
        """Report the start of the run and begin streaming its output."""
        self.attempt.start()
        self._child.stream_output(self._request.number)

    def _on_child_exit(self, _: asyncio.Future[Exited | SpawnFailed]) -> None:
        if not self.report.done():
            self.report.set_result(None)

    def _handle_frame(self, tag: Tag, body: bytes) -> None:
        if tag is Tag.REPORT:
            report = decode_report(body)
            assert isinstance(report, RunReport)
            if report.last_stdout:
                self.attempt.write(OutputStream.STDOUT, report.last_stdout)
            self.attempt.count_dropped_output(report.output_bytes)
            self.has_ended = report.ending is not ModuleEnding.REFUSED  # A refused job may be restarted.
            if not self.report.done():
                self.report.set_result(report)
        elif tag is Tag.STARTED:
            if self._setup is not None:
                self._setup.cancel()
            self._begin_guest()
            self.attempt.start()
        elif tag is Tag.TOLD:
            self.attempt.parse_reports(body)
        else:
            self.attempt.write(OutputStream.STDOUT if tag is Tag.STDOUT else OutputStream.STDERR, body)


class WasmBackend(TaskBackend):
    """Implements ``ExecutionBackend`` for WebAssembly.

    With minimal isolation, executors are reused. With standard isolation, each job gets a process in new namespaces. If
    the worker dies, the kernel kills all executors.
    """

    def __init__(self, settings: BackendSettings) -> None:
        super().__init__(settings)
        self._home = settings.scratch / "wasm"
        self._host = ZygoteHost(fuel=settings.wasm_fuel is not None, lock_fd=settings.lock_fd)
        cache = settings.wasm_cache or self._home / "cache"
        compiler = ModuleCompiler(self._host, self._can_isolate)
        self._cache = ModuleCache(
            cache, compiler.compile, fuel=settings.wasm_fuel is not None, max_bytes=settings.wasm_cache_bytes
        )
        self._idle: list[WasmProcess] = []
        self._untouched: list[WorkingDirectory] = []
        self._numbers = 0
        self._is_stopping = False
        self._info: BackendInfo | None = None

    start_errors = (ZygoteLost, OSError)

    @property
    def cache(self) -> ModuleCache:
        return self._cache

    @property
    def host(self) -> ZygoteHost:
        return self._host

    def info(self) -> BackendInfo:
        if self._info is None:
            self._info = probe(self.settings.known_host)
        return self._info

    async def start(self) -> None:
        if self._is_started:
            return
        self._is_stopping = False
        if sys.platform != "linux":
            raise NotSupportedHere("Wasm jobs require Linux", hint="run the worker on a Linux host")
        await asyncio.to_thread(self.info)  # probe now, so that the first job need not wait
        if self._is_stopping:
            return
        self._home.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._cache.open(self._home / "cache")
        if not self.settings.waits_for_jobs:  # Otherwise, start lazily with the first job.
            try:
                self._host.start()
            except ZygoteLost as error:
                raise NotSupportedHere(str(error)) from error
        self._is_started = True

    async def stop(self) -> None:
        self._is_stopping = True
        await super().stop()
        await self._cache.stop()
        await self._host.stop()
        self._idle.clear()
        self._untouched.clear()
        if self._home.exists():
            await asyncio.to_thread(remove_job_directory, self._home)

    async def run(self, attempt: TaskAttempt) -> Outcome:
        payload = attempt.execution.spec.payload
        if not isinstance(payload, WasmPayload):
            raise refusal_error("NotSupportedHere", f"a Wasm worker cannot run a {payload.__class__.__name__}")
        isolation = attempt.execution.spec.requirements.isolation
        if isolation not in self.info().isolations:
            raise refusal_error(
                "NotSupportedHere",
                self.info().missing.get(isolation, f"{isolation} isolation is not available for Wasm on this host"),
            )
        outcome = await self._run_once(attempt, payload)
        # The artifact may be evicted or corrupted between the check and its use. If so, recompile it once.
        return outcome or await self._run_once(attempt, payload) or lost_outcome("the compiled module cannot be used")

    async def _run_once(self, attempt: TaskAttempt, payload: WasmPayload) -> Outcome | None:
        """Return the outcome, or None if the artifact was unusable and nothing ran."""
        module = await self._find_module(attempt, payload)
        if module is None:
            return attempt.build_stop_outcome(None)
        execution = attempt.execution
        self._numbers += 1
        request = plan_call(execution, payload, module, self.settings, number=self._numbers)
        if Isolation.STANDARD in self.info().isolations and (
            execution.spec.requirements.isolation is Isolation.STANDARD or needs_sandbox(execution)
        ):
            sandbox, preopens = prepare_sandbox(execution, self.settings)
            request = msgspec.structs.replace(request, room=sandbox, preopens=preopens)
            return await self._run_request(attempt, module, request)
        if needs_no_files(execution):
            return await self._run_shared(attempt, module, request)
        private = Path(tempfile.mkdtemp(dir=self._home, prefix="job-"))
        try:
            preopens = await asyncio.to_thread(prepare_shared_directory, execution, private)
            work = str(private / SHARED_WORK)
            staged = await asyncio.to_thread(snapshot_files, work)
            outcome = await self._run_request(attempt, module, msgspec.structs.replace(request, preopens=preopens))
            return await _save_output_files(attempt, outcome, work, staged)
        finally:
            await asyncio.to_thread(remove_job_directory, private)

    async def _run_shared(self, attempt: TaskAttempt, module: CompiledModule, request: RunRequest) -> Outcome | None:
        """Run, in a shared executor, a job that needs no files."""
        directory = self._untouched.pop() if self._untouched else WorkingDirectory(self._home)
        is_untouched = False
        try:
            request = msgspec.structs.replace(request, preopens=work_preopens(directory.path))
            outcome = await self._run_request(attempt, module, request)
            is_untouched = directory.is_unchanged()
            return outcome if is_untouched else await _save_output_files(attempt, outcome, directory.path)
        finally:
            if is_untouched:
                self._untouched.append(directory)
            else:
                await asyncio.to_thread(remove_job_directory, Path(directory.path))

    async def _find_module(self, attempt: TaskAttempt, payload: WasmPayload) -> CompiledModule | None:
        """Return the compiled module, or None if the attempt was stopped in the meantime."""
        path = module_path(attempt.execution, payload)
        if (found := self._cache.find(path)) is not None:
            return found
        return await run_until_stopped(self._cache.get(path), attempt.stopped)

    async def _run_request(self, attempt: TaskAttempt, module: CompiledModule, request: RunRequest) -> Outcome | None:
        if attempt.ending is not None:
            return attempt.build_stop_outcome(None)
        export_socket, child_end = (
            (None, None) if request.room is None else socket.socketpair(type=socket.SOCK_SEQPACKET)
        )
        files = [] if child_end is None else [child_end.detach()]
        try:
            if attempt.execution.stdin is not None:
                files.append(os.open(attempt.execution.stdin, os.O_RDONLY | os.O_CLOEXEC))
            child = self._start_child(request, files)
        finally:
            close_all(files)
        try:
            return await self._run_in_process(child, attempt, module, request, export_socket)
        finally:
            if export_socket is not None:
                export_socket.close()

    async def _run_in_process(
        self,
        child: WasmProcess,
        attempt: TaskAttempt,
        module: CompiledModule,
        request: RunRequest,
        export_socket: socket.socket | None,
    ) -> Outcome | None:
        if not child.runs:  # the process, and perhaps its zygote, must start first
            request = msgspec.structs.replace(request, announce=True)
        run = _ModuleRun(attempt, child, request)
        report = end = None
        try:
            run.begin()
            report = await run.report
            end = child.gone.result() if report is None else None
            is_unusable = report is not None and report.error == "ArtefactUnusable"
            start_error = end.message if isinstance(end, SpawnFailed) else ""
            if report is not None and report.error == NOT_READY:
                start_error = report.message
            if start_error or is_unusable:  # The attempt will be retried unless it is interrupted.
                attempt.runner = attempt.started_at = None
        finally:
            run.finish()
            await self._release_child(child, reuse=report is not None and request.room is None and not request.stdin)
        if start_error:
            raise ZygoteLost(start_error)
        self._shortage.on_resources_freed()
        if is_unusable:
            self._cache.evict(module)
            return None
        if attempt.ending is not None:
            backtrace = None if report is None else report.backtrace
            outcome = attempt.build_stop_outcome(attempt.started_at, traceback=backtrace)
        elif isinstance(end, Exited):
            outcome = outcome_from_crash(end.code, attempt.started_at)
        else:
            assert report is not None
            outcome = outcome_from_report(report, attempt.execution, self.settings, attempt.started_at)
        directory = None if export_socket is None else receive_working_directory(export_socket)
        if directory is None:
            return outcome
        try:
            attempt.is_disk_full = is_full(directory)
            return await _save_output_files(attempt, outcome, directory)
        finally:
            os.close(directory)

    def _start_child(self, request: RunRequest, files: Sequence[int]) -> WasmProcess:
        if request.room is None and self._idle and not request.stdin:
            position = next((n for n, child in enumerate(self._idle) if request.key in child.loaded), -1)
            child = self._idle.pop(position)
            if not child.gone.done():
                child.loaded.add(request.key)
                return child
        limits = self._run_limits() if request.room is None else ModuleLimits()  # a sandbox has its own limits
        child = self._host.spawn(limits, files, sandboxed=request.room is not None)
        child.loaded.add(request.key)
        return child

    def _run_limits(self) -> ModuleLimits:
        return ModuleLimits(open_files=self.settings.open_files, file_bytes=self.settings.disk_mb * MIB)

    async def _release_child(self, child: WasmProcess, *, reuse: bool) -> None:
        child.runs += 1
        if reuse and not child.gone.done() and child.runs < MAX_RUNS_PER_EXECUTOR and not self._is_stopping:
            self._idle.append(child)
            return
        child.kill()
        await wait_for_exit(child)

    def _can_isolate(self) -> bool:
        return Isolation.STANDARD in self.info().isolations


async def _save_output_files(
    attempt: TaskAttempt, outcome: Outcome | None, work: str | int, staged: FileStates | None = None
) -> Outcome | None:
    """Move the job's files to ``Execution.output``, and record those that are not kept.

    ``work`` is the job's working directory: a path in the worker's scratch directory, or a file descriptor from its
    sandbox.
    """
    target = attempt.execution.output
    if outcome is None or target is None:
        return outcome
    rules = WorkRules(keeps=attempt.execution.keeps_work_files, staged=staged or {})
    try:
        attempt.has_output_files, attempt.stray_files = await asyncio.to_thread(extract_files, work, target, rules)
    except OSError as error:
        return fail_on_save_error(outcome, format_save_error(error))
    return outcome


class WorkingDirectory:
    """A working directory that contains only an empty output directory.

    If a job leaves it unchanged, the next job reuses it, because on a busy disk, creating and deleting one takes longer
    than most jobs.
    """

    def __init__(self, home: Path) -> None:
        """Create the directories. Raises ``OSError``."""
        self.path = tempfile.mkdtemp(dir=home, prefix="job-")
        os.mkdir(f"{self.path}/{OUTPUT}")
        self._before = _stat_directory(self.path), _stat_directory(f"{self.path}/{OUTPUT}")
        self._timestamps_reliable = False
        """Whether the directories are old enough for any change to show in their timestamps."""

    def is_unchanged(self) -> bool:
        """Return whether the directories are unchanged in every way that another job could observe."""
        try:
            if (_stat_directory(self.path), _stat_directory(f"{self.path}/{OUTPUT}")) != self._before:
                return False
            return self._timestamps_reliable or self._verify_empty()
        except OSError:  # the job deleted a directory or removed its permissions
            return False

    def _verify_empty(self) -> bool:
        """Check by listing that nothing was added, because coarse timestamps can hide a change soon after creation."""
        self._timestamps_reliable = time.time_ns() - self._before[1][-1] > _TIMESTAMP_GRANULARITY_NS
        return _list_directory(self.path) == [OUTPUT] and not _list_directory(f"{self.path}/{OUTPUT}")


def _stat_directory(directory: str) -> tuple[int, ...]:
    found = os.lstat(directory)
    return found.st_ino, found.st_mode, found.st_atime_ns, found.st_mtime_ns, found.st_ctime_ns


def _list_directory(directory: str) -> list[str]:
    descriptor = os.open(directory, _NOATIME_FLAGS)
    try:
        return os.listdir(descriptor)
    finally:
        os.close(descriptor)
