"""Runs the working copies of a worker. ``fleet/holder.py`` ties them to their rows in the store."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import itertools
import logging
import shutil
import time
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType

import msgspec

from blixard.domain.event import EventType, SandboxEvent
from blixard.domain.grants import InputFile
from blixard.domain.image import Image
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_RUNNING_SANDBOXES, MIB, MIN_FREE_SANDBOX_BYTES
from blixard.domain.rules.placement import missing_labels
from blixard.domain.text.quantities import format_duration, format_size, plural
from blixard.domain.values.vm_snapshot import read_vm_snapshot
from blixard.domain.worker import WorkerOffer
from blixard.errors import (
    Conflict,
    Forbidden,
    InvalidRequest,
    LimitExceeded,
    NotFound,
    StoreFull,
    StoreUnavailable,
    Unavailable,
)
from blixard.execution.backends.contract import ExecutionBackend
from blixard.protocol.boxes import FORKED_FILES, CreateSandboxRequest, ExtendSandboxRequest, SandboxState, SandboxView
from blixard.sandboxes.copies import WorkingCopies, temporary_directory
from blixard.sandboxes.fleet.store import HostStore
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from blixard.sandboxes.images import SandboxImages
from blixard.sandboxes.live_files import copy_files, disk_usage
from blixard.sandboxes.records import (
    KILLED,
    LOCK,
    NO_MEMORY,
    PAUSE_ONE,
    VM,
    WRITABLE,
    SandboxRecord,
    read_only_error,
    sandbox_ended_error,
)
from blixard.sandboxes.request import get_build_image
from blixard.sandboxes.run import FREE_SPACE_HINT, SandboxRun
from blixard.sandboxes.saved_tmp import get_tmp_limit
from blixard.system.threads import finish_in_thread
from blixard.telemetry import LogThrottle
lazy from blixard.sandboxes.vm.machines import SandboxMachines

MAX_RETAINED_RUNS = 40
"""Number of sandboxes, including paused ones, whose latest programs can still be queried."""
MAX_RUN_SECONDS = 24 * 3600.0
CHECK_SECONDS = 5.0
"""Interval between idle checks, and between disk usage checks while programs are running."""
QUIET_SECONDS = 60.0
"""Interval between disk usage checks while no program is running."""
BUSY_CPU_FRACTION = 0.01
"""Fraction of a CPU below which programs are considered idle."""
MEASURE_SECONDS = 1.0
"""How long to sample the CPU usage of processes before pausing their sandbox to admit another."""
logger = logging.getLogger(__name__)


class SandboxHost:
    """Runs sandboxes on ``backend`` and pauses them when they are idle.

    ``spools`` is the directory for program output, ``disk`` is the per-sandbox disk limit in bytes, and ``labels`` are
    this host's labels. Idle background programs keep a sandbox running for up to ``max_awake`` seconds.
    """

    get_machines: Callable[[], SandboxMachines]
    """Set by ``open_host``."""

    def __init__(
        self,
        records: WorkingCopies,
        backend: ExecutionBackend,
        spools: Path,
        disk: int,
        job_store: HostStore,
        labels: Mapping[str, str] = MappingProxyType({}),
        max_awake: float = MAX_RUN_SECONDS,
        *,
        images: SandboxImages,
    ) -> None:
        self.capacity = MAX_RUNNING_SANDBOXES
        self.isolations: tuple[Isolation, ...] = (Isolation.STANDARD,)
        self.resumable: tuple[str, ...] = ()
        """The values of ``SandboxRecord.compatibility`` that this host can resume, starting with its own."""
        self._images = images
        self.records = records
        self.job_store = job_store
        self._offer = WorkerOffer(capabilities={}, labels=dict(labels))
        self.spools = spools
        self._backend = backend
        self._disk = disk
        self._max_awake = max_awake
        self._runs: dict[str, SandboxRun] = {}
        """The latest run of each sandbox by id, newest last. Finished runs still hold their programs."""
        self._locks: dict[str, asyncio.Lock] = {}
        self._creating = weakref.WeakValueDictionary[str, asyncio.Lock]()
        """Makes a retried request wait for the first, which may be building an image."""
        self._numbers = itertools.count(1)
        self._starting = set[str]()
        """Ids of the sandboxes that are starting. They count as running."""
        self._waiting: set[str] = set()
        """Ids of the sandboxes that are waiting for a turn in the job queue."""
        self._sizes: dict[str, int] = {}
        """Each sandbox's last measured disk usage in bytes, plus what was uploaded since."""
        self._forks: dict[str, Path] = {}
        """The directory with the copied files or VM from which each fork will start."""
        self._file_locks = weakref.WeakValueDictionary[str, asyncio.Lock]()
        self._deadline_changed = asyncio.Event()

    # -- lifecycle ---------------------------------------------------------------------------------------------------

    def view(self, record: SandboxRecord) -> SandboxView:
        if record.id in self._waiting or record.id in self._images.progress:
            reason = self._images.progress.get(record.id, "waiting to start; run `blixard sandbox why` for details")
            return msgspec.structs.replace(record.view(), state=SandboxState.PENDING, reason=reason, expires_at=None)
        run = self._runs.get(record.id)
        if run is None or run.has_stopped:
            return record.view()
        programs = len(run.running)
        idle = record.asked.idle_timeout
        rest = f"the sandbox pauses after {format_duration(idle)} of inactivity"
        if run.calls or run.background:
            rest = "a call is in progress" if run.calls else "background programs are running"
        what = plural(programs, "program") if programs else "no programs"
        return record.view(programs=programs, reason=f"running: {what}; {rest}", seconds_left=run.seconds_left)

    async def create(self, namespace: str, request: CreateSandboxRequest, owner: str) -> SandboxRecord:
        """Create and start a sandbox, leaving nothing behind if that fails. Idempotent for the same id."""
        async with self._creating.setdefault(request.id, asyncio.Lock()):
            return await self._create(namespace, request, owner)

    async def _create(self, namespace: str, request: CreateSandboxRequest, owner: str) -> SandboxRecord:
        del owner
        if (known := self.records.find_by_id(request.id)) is not None:
            if known.namespace != namespace:
                raise Conflict(f"sandbox {request.id} already exists", hint="use a new id")
            return known
        self._check_new(request)
        record = self.records.add(SandboxRecord.new(namespace, request))
        try:
            is_restored = await self._adopt_copy(record)
            async with self.use_run(record) as run:
                if isinstance(request.image, Image) and request.image.files is not None and not is_restored:
                    archive = InputFile(path=f".{record.id}.tar.gz", digest=request.image.files)
                    await self._upload_file(record, run, archive)
                    await run.unpack(archive.path, self._disk)
                    await self.reserve_disk(record, 0, measure=True)
                for path, data in request.files.items():
                    await self.reserve_disk(record, len(data))
                    await run.write(path, data, at=0, last=True, key=record.id)
                for file in request.inputs:
                    await self._upload_file(record, run, file)
                run.extend_deadline()
        except BaseException:
            await self.end(record, "the sandbox failed to start")
            raise
        self._add_event(record, EventType.CREATED)
        return record

    def _check_new(self, request: CreateSandboxRequest) -> None:
        if missing := missing_labels(request.labels, self._offer):
            raise InvalidRequest(
                f"the sandbox host lacks the label {', '.join(missing)}",
                field="labels",
                hint="omit the label, or add it to the server's worker.labels",
            )
        self._check_free_space(sum(map(len, request.files.values())))

    def _is_creating(self, sandbox_id: str) -> bool:
        return (lock := self._creating.get(sandbox_id)) is not None and lock.locked()

    async def _adopt_copy(self, record: SandboxRecord) -> bool:
        """Give a new sandbox the files of a fork or the VM of a snapshot, and return whether there are any."""
        image, directory = record.asked.image, self.records.path(record.id) / VM
        if (copy := self._forks.get(record.id)) is not None:
            for path in list(copy.iterdir()):
                path.rename(directory.with_name(path.name))
            return True
        if not isinstance(image, Image) or image.files is None:
            return False
        async with self._lock(record):
            if (snapshot := await read_vm_snapshot(self.job_store.read_blob(image.files))) is None:
                return False
            if not record.in_vm:
                hint = 'add --isolation maximum (in Python: isolation="maximum")'
                raise InvalidRequest("the image is a snapshot of a virtual machine", field="image", hint=hint)
            await self.get_machines().unpack(record.namespace, snapshot, directory)
        return True

    def _check_free_space(self, size: int) -> None:
        """Raise ``StoreFull`` if the disk is too full for a new sandbox.

        Existing sandboxes are not affected, so that users can still delete files.
        """
        free = shutil.disk_usage(self.spools).free
        if free < size + MIN_FREE_SANDBOX_BYTES:
            raise StoreFull(
                f"not enough disk space for another sandbox: {free / MIB:.0f} MiB free, "
                f"{(size + MIN_FREE_SANDBOX_BYTES) / MIB:.0f} MiB needed",
                hint=FREE_SPACE_HINT,
            )

    async def _upload_file(self, record: SandboxRecord, run: SandboxRun, file: InputFile) -> None:
        at, before = 0, b""
        async for piece in self.job_store.read_blob(file.digest):
            await self.reserve_disk(record, len(piece))
            if before:
                await run.write(file.path, before, at=at, last=False, key=record.id)
            at, before = at + len(before), piece
        await run.write(file.path, before, at=at, last=True, key=record.id)

    async def fork(self, record: SandboxRecord, request: CreateSandboxRequest, owner: str) -> SandboxRecord:
        """Create a sandbox with the files of another, and in a VM also with its memory."""
        await self._check_copy(record)
        async with contextlib.AsyncExitStack() as stack:
            if record.in_vm:
                async with self._lock(record):
                    run = self._runs.get(record.id)
                    source = self.records.path(record.id) / VM if run is None or run.has_stopped else run
                    copy = (await stack.enter_async_context(self.get_machines().copy(source))).parent
                image = await self._share_image(record)
            else:
                copy = await stack.enter_async_context(temporary_directory(self.spools))
                async with self.use_run(record) as run, run.packing, self._lock_files(record.id):
                    if record.ended_at is not None:
                        raise sandbox_ended_error(record)
                    await finish_in_thread(copy_files, self.records.path(record.id), copy, self._disk)
                image = await self._derive_image(run, FORKED_FILES)
            self._forks[request.id] = copy
            stack.callback(self._forks.pop, request.id, None)
            return await self.create(record.namespace, msgspec.structs.replace(request, image=image), owner)

    async def snapshot(self, record: SandboxRecord) -> Image:
        """Store the sandbox's files, or its whole VM, as a blob, and return its image with that blob."""
        await self._check_copy(record)
        async with self.use_run(record) as run, run.packing:
            if record.in_vm:
                files = await self.get_machines().pack(run)
            else:
                files = await self.job_store.put_blob(record.namespace, run.pack(self._disk))
        return await self._derive_image(run, files)

    async def _derive_image(self, run: SandboxRun, files: str) -> Image:
        """Return the image of a copy, which uses the host's packages exactly if this run does."""
        image = None if run.image is None else await self._share_image(run.record)
        return msgspec.structs.replace(image or Image(), files=files, if_missing=False)

    async def _check_copy(self, record: SandboxRecord) -> None:
        if record.may_hold_secrets:
            raise InvalidRequest(
                "a sandbox with secrets, now or in the past, cannot be snapshotted or forked, because its files may "
                "contain them",
                hint="prepare the files in a sandbox without secrets",
            )
        self._check_free_space(await self._measure(record))

    async def _share_image(self, record: SandboxRecord) -> Image | None:
        if (image := get_build_image(record.asked)) is None:
            return None
        if image.lock is not None:
            await self.job_store.put_blob(record.namespace, self.records.path(record.id) / LOCK)
        python = ">=3" if image == Image() else image.python  # An image with only files would use the host's packages.
        return msgspec.structs.replace(image, python=python)

    async def extend(self, record: SandboxRecord, request: ExtendSandboxRequest) -> None:
        """Update a sandbox's timeouts and permissions, and restart its timeouts."""
        allowed = await self.job_store.get_allowed(record.namespace) if request.drop_revoked else None
        has_new_permissions = record.extend(request, allowed, dt.datetime.now(dt.UTC))
        self.records.save(record)
        if has_new_permissions:
            await self.pause(record, "the sandbox's permissions changed")
        if (run := self._runs.get(record.id)) is not None:
            self._record_use(run)
            run.extend_deadline()
            self._deadline_changed.set()

    def _add_event(self, record: SandboxRecord, kind: EventType, reason: str | None = None) -> None:
        now = time.time_ns() // 1000
        self.job_store.add_event(
            SandboxEvent(
                namespace=record.namespace, id=record.id, name=record.asked.name, type=kind, at=now, reason=reason
            )
        )

    @contextlib.asynccontextmanager
    async def use_run(self, record: SandboxRecord, *, may_wake: bool = True) -> AsyncIterator[SandboxRun]:
        """Yield the sandbox's run for the duration of a call, resuming it if needed and preventing idle pauses.

        Raise ``Forbidden`` if the sandbox is paused and ``may_wake`` is false.
        """
        run = await self._ensure_running(record, may_wake=may_wake)
        run.extend_deadline()
        with self._track_call(run):
            yield run

    def last_run(self, record: SandboxRecord) -> SandboxRun | None:
        """Return the current run, or the previous one if it is still retained."""
        return self._runs.get(record.id)

    @contextlib.asynccontextmanager
    async def observe_run(self, record: SandboxRecord) -> AsyncIterator[SandboxRun]:
        """Yield the latest run without resuming a paused sandbox. Raise ``NotFound`` if there is none."""
        run = self._runs.get(record.id)
        if run is None:
            raise NotFound("the sandbox has no programs; they are stopped when it pauses", hint="start a program first")
        with self._track_call(run):
            yield run

    @contextlib.contextmanager
    def _track_call(self, run: SandboxRun) -> Iterator[None]:
        run.calls += 1
        try:
            yield
        finally:
            run.calls -= 1
            self._record_use(run)

    async def pause(
        self,
        record: SandboxRecord,
        reason: str,
        *,
        only_idle: bool = False,
        immediately: bool = False,
        timed_out: bool = False,
    ) -> None:
        """Terminate all programs, or save them with their VM, and keep the files. Do nothing if already paused.

        With ``only_idle``, also do nothing while a call is in progress. With ``immediately``, send SIGKILL without
        sending SIGTERM first, even in a VM.
        """
        async with self._lock(record):
            run = self._runs.get(record.id)
            if immediately and (run is None or run.has_stopped) and self.records.has_memory(record):
                await self.get_machines().discard_memory(self.records.path(record.id) / VM)
                self._record_pause(record, record.pause, is_awake=False, timed_out=record.timed_out)
            if run is None or run.has_stopped or (only_idle and run.calls):
                return
            run.pause = reason
            run.has_timed_out = timed_out
            await run.finish(immediately=immediately)
        self._evict_old_runs()

    async def end(self, record: SandboxRecord, reason: str) -> None:
        """Stop a sandbox and delete its working copy. Idempotent."""
        self._images.cancel(record)
        async with self._lock(record):
            run = self._runs.pop(record.id, None)
            if run is not None:
                run.pause = None
                await run.finish()
                run.discard_all()
            self._sizes.pop(record.id, None)
            record.ended_at, record.end = dt.datetime.now(dt.UTC), reason
            async with self._lock_files(record.id):
                await self.records.delete(record.id)
        self._locks.pop(record.id, None)

    async def stop(self) -> None:
        """Pause all sandboxes."""
        reason = "the last client exited and no server was running"
        await asyncio.gather(*(self.pause(run.record, reason) for run in list(self._runs.values())))

    # -- running -----------------------------------------------------------------------------------------------------

    def _lock(self, record: SandboxRecord) -> asyncio.Lock:
        return self._locks.setdefault(record.id, asyncio.Lock())

    def _lock_files(self, sandbox_id: str) -> asyncio.Lock:
        """Return the lock for walking a sandbox's files, which changes the modes of unreadable ones meanwhile."""
        return self._file_locks.setdefault(sandbox_id, asyncio.Lock())

    async def _ensure_running(self, record: SandboxRecord, *, may_wake: bool) -> SandboxRun:
        async with self._lock(record):
            before = self._runs.get(record.id)
            if before is not None and not before.has_stopped:
                return before
            if record.ended_at is not None:
                raise sandbox_ended_error(record)
            if not may_wake:
                raise read_only_error()
            if revoked := await self.job_store.find_revoked(record):
                raise Forbidden(
                    f"the sandbox cannot start: {revoked}",
                    hint="keep its files, and remove the grant or the image that needs it: "
                    f"`blixard sandbox extend {record.asked.name or record.id} --drop-revoked`",
                )
            self._starting.add(record.id)
            try:
                await self._ensure_capacity(record.namespace)
                if record.in_vm:
                    await self._ensure_vm_capacity(record)
                self.records.create_directories(record)
                run = await self._start(record)
                if before is not None:
                    del self._runs[record.id]
                    run.adopt(before)
                self._runs[record.id] = run
            finally:
                self._starting.remove(record.id)
            if run.restart_reason is not None:
                self._add_event(record, EventType.RESUMED, f"restarted from its files, because {run.restart_reason}")
            elif record.used_at != record.created_at:
                self._add_event(record, EventType.RESUMED)
            record.tmp_loss = run.tmp_loss
            self._record_pause(record, KILLED, is_awake=True)  # persists if this process is killed
            self._record_use(run)
            if record.asked.pause_after is not None:
                self._deadline_changed.set()
            return run

    async def _start(self, record: SandboxRecord) -> SandboxRun:
        secrets = await self.job_store.open_secrets(record.namespace, record.asked.secrets, record.asked.grants.hosts)
        directory = self.records.path(record.id)
        image = await self._images.pin(record, directory)
        try:
            if record.is_queued:  # after the image is built, which must not count toward a limit
                self._waiting.add(record.id)
                try:
                    await self.job_store.call(WorkerCalls.wait_for_lease, record.id)
                finally:
                    self._waiting.discard(record.id)
            if record.in_vm:
                run = await self.get_machines().create_run(record, directory, next(self._numbers), secrets, image)
            else:
                run = SandboxRun(record, directory, self._backend, next(self._numbers), secrets, image)
                run.max_tmp_bytes = get_tmp_limit(self._disk)
            await run.start()
        except BaseException:
            self._images.unpin(image)
            raise
        run.on_stop(self._on_run_stopped)
        return run

    def _on_run_stopped(self, run: SandboxRun) -> None:
        self._images.unpin(run.image)
        if run.pause is not None:
            run.record.tmp_loss = run.tmp_loss
            self._record_pause(run.record, run.pause, is_awake=False, timed_out=run.has_timed_out)
            self._add_event(run.record, EventType.PAUSED, run.record.pause_report)

    def _record_pause(self, record: SandboxRecord, reason: str, *, is_awake: bool, timed_out: bool = False) -> None:
        record.pause, record.used_at = reason, dt.datetime.now(dt.UTC)
        record.is_awake, record.is_warned, record.timed_out = is_awake, False, timed_out
        record.compatibility = self.records.describe_memory(record)
        self.records.save(record)

    def _record_use(self, run: SandboxRun) -> None:
        run.used, run.last_cpu_seconds = time.monotonic(), None

    async def _ensure_capacity(self, namespace: str) -> None:
        """Pause the least recently used idle sandbox if the host is full.

        Prefer one in the same namespace, and otherwise one in the namespace with the most idle sandboxes. Raise
        ``LimitExceeded`` if all are busy.
        """
        active = self._active_runs()
        if len(active) + len(self._starting) <= self.capacity:
            return
        idle = await self._find_idle(active)
        if not idle:
            raise LimitExceeded(
                f"the limit of {self.capacity} running sandboxes is reached, and all of them are busy",
                hint=PAUSE_ONE,
            )
        own = [run for run in idle if run.record.namespace == namespace]
        if not own:
            counts = Counter(run.record.namespace for run in idle)
            own = [run for run in idle if run.record.namespace == counts.most_common(1)[0][0]]
        await self._pause_least_recent(own)

    async def _ensure_vm_capacity(self, record: SandboxRecord) -> None:
        while True:
            active = [run for run in self._active_runs() if run.record.in_vm]
            if self.get_machines().has_capacity([record, *(run.record for run in active)]):
                return
            if not (idle := await self._find_idle(active)):
                raise LimitExceeded(
                    "busy sandboxes have reached vm.max_vms or vm.memory", field=NO_MEMORY, hint=PAUSE_ONE
                )
            await self._pause_least_recent(idle)

    def _active_runs(self, namespace: str | None = None) -> list[SandboxRun]:
        """Return the active runs, optionally only those of one namespace."""
        return [run for run in self._runs.values() if not run.has_stopped and namespace in {None, run.record.namespace}]

    async def _find_idle(self, active: Sequence[SandboxRun]) -> list[SandboxRun]:
        """Return the idle runs that lose the least by a pause: those without processes, or else without programs."""
        unused = [run for run in active if not run.calls and run.running == run.background]
        for is_idle in (self._is_empty, self._is_quiet):
            results = await asyncio.gather(*map(is_idle, unused))
            idle = [run for run in itertools.compress(unused, results) if not run.calls]
            if idle:
                return [run for run in idle if not run.running] or idle
        return []

    async def _pause_least_recent(self, idle: Sequence[SandboxRun]) -> None:
        least_recent = min(idle, key=lambda run: run.used)
        await self.pause(
            least_recent.record, "the sandbox was evicted to make room for another sandbox", only_idle=True
        )

    async def _is_empty(self, run: SandboxRun) -> bool:
        with contextlib.suppress(Unavailable, InvalidRequest):  # The sandbox stopped, or its agent misbehaved.
            return not run.running and not await run.count_processes()
        return run.has_stopped

    async def _is_quiet(self, run: SandboxRun) -> bool:
        with contextlib.suppress(Unavailable, InvalidRequest):  # The sandbox stopped, or its agent misbehaved.
            before = await run.cpu_seconds()
            await asyncio.sleep(MEASURE_SECONDS)
            return not _is_busy(before, await run.cpu_seconds(), MEASURE_SECONDS)
        return True

    def _evict_old_runs(self) -> None:
        for sandbox_id in list(self._runs)[:-MAX_RETAINED_RUNS]:
            if self._runs[sandbox_id].has_stopped:
                self._runs.pop(sandbox_id).discard_all()

    # -- timeouts and disk usage -------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Pause idle sandboxes and enforce disk limits, until cancelled."""
        throttle = LogThrottle()
        while True:
            active = self._active_runs()
            self._deadline_changed.clear()
            try:
                await asyncio.gather(*map(self._check, active))
            except (OSError, StoreUnavailable) as error:  # for example, the disk became read-only
                if throttle.admit(type(error)):
                    logger.warning("failed to check sandboxes; will retry: %s", error)
            shortest = min((run.record.asked.idle_timeout for run in active), default=CHECK_SECONDS)
            deadlines = [max(left, 0.1) for run in self._active_runs() if (left := run.seconds_left) is not None]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(CHECK_SECONDS, shortest / 4, *deadlines)):
                    await self._deadline_changed.wait()

    async def _check(self, run: SandboxRun) -> None:
        now, idle_timeout = time.monotonic(), run.record.asked.idle_timeout
        run.close_abandoned_terminals()
        if run.running or now - run.measured > QUIET_SECONDS:  # processes can outlive their program
            run.measured = now
            await self._check_disk(run)
        if revoked := await self.job_store.find_revoked(run.record):
            await self.pause(run.record, revoked)
        elif run.seconds_left == 0 and not (run.packing.locked() or self._is_creating(run.record.id)):
            await self.pause(run.record, "the sandbox reached its timeout", timed_out=True)
        elif now - run.since > MAX_RUN_SECONDS:
            await self.pause(run.record, "the sandbox reached the maximum run time of one day")
        elif run.background and now - run.used < self._max_awake:
            return
        elif not run.calls and now - run.used >= idle_timeout / 2:
            with contextlib.suppress(Unavailable, InvalidRequest):  # The sandbox stopped, or its agent misbehaved.
                await self._pause_if_idle(run, idle_timeout)

    async def _pause_if_idle(self, run: SandboxRun, idle_timeout: float) -> None:
        """Pause the sandbox if its programs used almost no CPU time in the second half of the idle timeout."""
        used, before = run.used, run.last_cpu_seconds
        if before is not None and time.monotonic() - used < idle_timeout:
            return
        cpu_time = await run.cpu_seconds()
        if run.used != used:  # a call arrived in the meantime
            return
        if before is None:
            run.last_cpu_seconds = cpu_time
        elif _is_busy(before, cpu_time, idle_timeout / 2):
            self._record_use(run)
        else:
            await self.pause(run.record, f"the sandbox was idle for {format_duration(idle_timeout)}", only_idle=True)

    async def reserve_disk(self, record: SandboxRecord, size: int, *, measure: bool = False) -> None:
        """Reserve disk space for a write, or raise ``LimitExceeded`` if that would exceed the sandbox's limit.

        If ``measure`` is true, measure the usage again instead of relying on the cached value.
        """
        if measure or record.id not in self._sizes or self._sizes[record.id] + size > self._disk:
            self._sizes[record.id] = await self._measure(record, size)
        if self._sizes[record.id] + size > self._disk:
            raise LimitExceeded(
                f"the write would exceed the sandbox's disk limit of {format_size(self._disk)}",
                hint="remove files, or increase sandbox.disk",
            )
        self._sizes[record.id] += size

    async def _check_disk(self, run: SandboxRun) -> None:
        """Stop the programs of a sandbox that is over its disk limit and still growing.

        New programs may still start, so that users can delete files. If usage grows with no programs running, then
        leftover processes are writing or hostile code has replaced the agent, and the sandbox is paused.
        """
        before = self._sizes.get(run.record.id, 0)
        size = await self._measure(run.record)
        # Keep reservations that the measurement may have missed; reserve_disk measures again before it refuses.
        self._sizes[run.record.id] = max(size, min(self._sizes.get(run.record.id, 0), self._disk))
        if size > max(self._disk, before):
            writing = [program for program in run.running if program.problem is None]
            for program in writing:
                run.stop_program(program, self._disk_limit_error())
            if not writing:
                await self.pause(run.record, self._disk_limit_error(), immediately=True)

    def _disk_limit_error(self) -> str:
        return f"the sandbox exceeded its disk limit of {format_size(self._disk)}"

    async def _measure(self, record: SandboxRecord, needed: int = 0) -> int:
        """Return the disk usage, including unfinished uploads. Discard stalled ones if ``needed`` bytes do not fit."""
        directory = self.records.path(record.id)
        async with self._lock_files(record.id):
            size = sum([await finish_in_thread(disk_usage, directory / part) for part in WRITABLE])
        run = self._runs.get(record.id)
        return size if run is None else size + await run.deleted_bytes(self._disk - size - needed)


def _is_busy(before: float, after: float, seconds: float) -> bool:
    """Compare two samples of a sandbox's CPU time. The total falls when a process exits, which is activity too."""
    return abs(after - before) > BUSY_CPU_FRACTION * seconds
