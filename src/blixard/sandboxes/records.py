"""On-disk sandbox records. Each sandbox has a directory with its record and its files.

Only the sandbox host writes records; other processes may read them.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import logging
import os
import re
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.image import Image
from blixard.domain.quota import RETRY_SECONDS
from blixard.domain.requirements import ANY_VALUE, Isolation
from blixard.domain.rules.limits import MAX_CONTEXTS, MAX_SANDBOXES
from blixard.domain.rules.namespaces import SharedGrants
from blixard.domain.text.quantities import plural
from blixard.errors import (
    Conflict,
    Forbidden,
    LimitExceeded,
    NotFound,
    QuotaExceeded,
    SandboxEnded,
    SandboxNotFound,
    StoreFull,
    StoreUnavailable,
)
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID
from blixard.filesystem import translate_os_errors
from blixard.protocol.boxes import (
    WARNING_SECONDS,
    CreateSandboxRequest,
    ExtendSandboxRequest,
    SandboxesQuery,
    SandboxState,
    SandboxView,
)
from blixard.sandboxes.request import MAX_KEEP_SECONDS, check_durations, check_permissions, drop_revoked

ENDED_SECONDS = 7 * 24 * 3600.0
"""How long the record of a deleted sandbox is kept."""
MAX_ENDED = 1_000
PAUSE_ONE = "try again later, or pause a sandbox with `blixard sandbox pause`"
RECORD, TEMP_SUFFIX = "record.json", ".new"
"""The record's file name, and the suffix of the temporary file that replaces it.

If both files exist, the disk was full, and the temporary file's mtime shows when the sandbox was last used.
"""
WORK, HOME, SOCKET_DIR = "work", "home", "door"
WRITABLE = (WORK, HOME)
PARTS = (*WRITABLE, SOCKET_DIR)
"""The working directory, the home directory, and the directory that contains the host's socket."""
LINKS = {
    "user": (HOME, "/home/user"),
    "workspace": (WORK, "/workspace"),
    "data": (WORK, "/mnt/data"),
    "custom": (WORK, ""),
}
"""Symlinks to these directories and their additional mount paths, which are where agent frameworks write by default.

The empty path is the sandbox's ``work_mount``.
"""
VM, PROGRAMS = "vm", "programs"
"""The directory with the disks of a sandbox in a VM, and a file that is in it only while its memory is saved."""
_ID = re.compile(r"box_[\w.:-]{0,251}", re.ASCII)
_RECORD_PREFIX = re.compile(rb'\{"namespace":"([\w.:-]+)"(?:,"asked":\{"id":"\w+"(?:,"name":"([\w.:-]+)")?)?')
"""Matches the start of a record, which survives if the file is truncated."""
logger = logging.getLogger(__name__)


class SandboxRecord(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The stored state of a sandbox. ``asked`` is the request that created it, without its files.

    ``pause`` is the reason why it is paused. ``contexts`` names the contexts that have had variables, newest last.
    ``extended_at`` is when a client last extended its timeouts. ``is_awake`` means that its last event reported it as
    running, and ``is_warned`` that an event has announced the deletion of its files. ``had_secrets`` means that
    it was given secrets that it no longer has.
    """

    namespace: str
    asked: CreateSandboxRequest
    created_at: dt.datetime
    used_at: dt.datetime
    pause: str = "just created"
    contexts: tuple[str, ...] = ()
    extended_at: dt.datetime | None = None
    is_awake: bool = False
    is_warned: bool = False
    had_secrets: bool = False
    ended_at: dt.datetime | None = None
    end: str | None = None
    timed_out: bool = False
    compatibility: str = ""
    """The ``SandboxHost.compatibility`` that its saved memory needs."""
    epoch: int = 0
    """Counts its moves between workers. A working copy from an earlier epoch is obsolete."""

    @property
    def id(self) -> str:
        return self.asked.id

    @property
    def in_vm(self) -> bool:
        return self.asked.isolation is Isolation.MAXIMUM

    @property
    def expires_at(self) -> dt.datetime:
        since = self.used_at if self.extended_at is None else max(self.used_at, self.extended_at)
        return since + dt.timedelta(seconds=self.asked.keep)

    @property
    def is_expired(self) -> bool:
        """Whether the sandbox has been paused for longer than its retention period."""
        return self.ended_at is None and self.expires_at < dt.datetime.now(dt.UTC)

    @property
    def needs_warning(self) -> bool:
        """Whether an expiry warning is due: one day ahead, for sandboxes that are kept for longer than a day."""
        left = (self.expires_at - dt.datetime.now(dt.UTC)).total_seconds()
        return self.ended_at is None and not self.is_warned and left < WARNING_SECONDS < self.asked.keep

    def extend(self, request: ExtendSandboxRequest, allowed: SharedGrants | None) -> bool:
        """Apply the request, dropping grants beyond ``allowed``. Return whether the permissions changed."""
        old, fields = self.asked, msgspec.structs.asdict(request)
        del fields["drop_revoked"]
        new = msgspec.structs.replace(old, **{name: value for name, value in fields.items() if value is not None})
        check_durations(new)
        if allowed is not None:
            new = drop_revoked(new, allowed)
        check_permissions(new)
        self.asked, self.had_secrets = new, self.had_secrets or bool(old.secrets)
        self.extended_at, self.is_warned = dt.datetime.now(dt.UTC), False
        return (new.grants, new.secrets, new.image) != (old.grants, old.secrets, old.image)

    def view(self, *, programs: int = 0, reason: str | None = None, seconds_left: float | None = None) -> SandboxView:
        """Return the client-facing view. Pass ``reason`` only if the sandbox is running."""
        state = SandboxState.ENDED if self.ended_at else SandboxState.PAUSED if reason is None else SandboxState.RUNNING
        return SandboxView(
            id=self.id,
            name=self.asked.name,
            state=state,
            reason=reason or self._get_reason(),
            isolation=self.asked.isolation,
            grants=self.asked.grants,
            created_at=self.created_at,
            used_at=self.used_at,
            expires_at=self.expires_at if state is SandboxState.PAUSED else None,
            idle_timeout=self.asked.idle_timeout,
            programs=programs,
            secrets=self.asked.secrets,
            labels=self.asked.labels,
            tags=self.asked.tags,
            memory_mb=self.asked.memory_mb,
            cpus=self.asked.cpus,
            limits=self.asked.limits,
            share=self.asked.share,
            queue=self.asked.queue,
            image=self.asked.image if isinstance(self.asked.image, Image) else None,
            pause_after=self.asked.pause_after,
            pauses_at=None if seconds_left is None else dt.datetime.now(dt.UTC) + dt.timedelta(seconds=seconds_left),
            timed_out=self.timed_out,
            auto_resume=self.asked.auto_resume,
        )

    def _get_reason(self) -> str:
        if self.ended_at:
            return f"ended: {self.end}; its files were deleted"
        kept = "files and memory" if self.compatibility else "files"
        return f"paused: {self.pause}; the next call resumes it with its {kept}, which are {self.expiry}"

    @property
    def expiry(self) -> str:
        return f"kept until {self.expires_at:%Y-%m-%d %H:%M} UTC"


class SandboxRecords:
    """The records in a directory.

    The host sets ``is_owner``. As the only writer, it reads the records from disk once and caches them.
    """

    def __init__(self, directory: Path, *, is_owner: bool) -> None:
        self._directory = directory
        self._known = {record.id: record for record in self._read()} if is_owner else None
        self._unsaved: set[str] = set()

    def path(self, sandbox_id: str) -> Path:
        return self._directory / sandbox_id

    def has_memory(self, record: SandboxRecord) -> bool:
        """Return whether the sandbox is paused with its programs."""
        return record.in_vm and (self.path(record.id) / VM / PROGRAMS).exists()

    def list_all(self, namespace: str | None = None) -> list[SandboxRecord]:
        """Return the records, newest first."""
        # Copy, since other threads mutate the dict.
        found = self._read() if self._known is None else list(self._known.values())
        matching = [record for record in found if namespace in (None, record.namespace)]
        return sorted(matching, key=lambda record: record.created_at, reverse=True)

    def _read(self, pattern: str = "box_*") -> list[SandboxRecord]:
        found = []
        for path in self._directory.glob(f"{pattern}/{RECORD}"):
            try:
                record = _decode(path.read_bytes(), path)
                with contextlib.suppress(FileNotFoundError):  # the usual case
                    missed = path.with_suffix(TEMP_SUFFIX).stat().st_mtime
                    record.used_at = max(record.used_at, dt.datetime.fromtimestamp(missed, dt.UTC))
                found.append(record)
            except FileNotFoundError:
                continue  # deleted in the meantime
        return found

    def find(self, namespace: str, name: str) -> SandboxRecord:
        """Return the sandbox with this id or name, or raise ``SandboxNotFound``.

        If several sandboxes have had the name, prefer the one that still exists, and otherwise the newest.
        """
        if (known := self.find_by_id(name)) is not None and known.namespace == namespace:
            return known
        records = self.list_all(namespace)
        found = [record for record in records if name in (record.id, record.asked.name)]
        if not found:
            raise SandboxNotFound(name)
        return min(found, key=lambda record: (record.id != name, record.ended_at is not None))

    def find_by_id(self, sandbox_id: str) -> SandboxRecord | None:
        if self._known is not None:
            return self._known.get(sandbox_id)
        return next(iter(self._read(sandbox_id)), None) if _ID.fullmatch(sandbox_id) else None

    def add(self, namespace: str, request: CreateSandboxRequest) -> SandboxRecord:
        """Create a record. Raise ``Conflict`` if the name is taken, or ``LimitExceeded`` if there are too many."""
        self._check_new(namespace, request)
        now = dt.datetime.now(dt.UTC)
        record = SandboxRecord(
            namespace=namespace, asked=msgspec.structs.replace(request, files={}), created_at=now, used_at=now
        )
        try:
            self.save(record)
        except StoreUnavailable:
            self.delete(record)
            raise
        return record

    def _check_new(self, namespace: str, request: CreateSandboxRequest) -> None:
        check_new(request.name, [record.asked.name for record in self.list_all(namespace) if record.ended_at is None])

    def record_context(self, record: SandboxRecord, name: str) -> None:
        if name not in record.contexts:
            record.contexts = (*record.contexts, name)[-MAX_CONTEXTS:]
            self.try_save(record)

    def create_directories(self, record: SandboxRecord) -> None:
        """Create any missing sandbox directories. The writable ones are owned by the sandbox's user."""
        directory = self.path(record.id)
        if record.in_vm:
            (directory / VM).mkdir(mode=0o700, exist_ok=True)
            return
        for part in PARTS:
            (directory / part).mkdir(mode=0o755, exist_ok=True)
        for part in WRITABLE:
            if os.geteuid() == 0:
                os.chown(directory / part, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
            mode = (directory / part).stat().st_mode
            if mode & 0o700 != 0o700:  # a command removed the owner's permissions
                (directory / part).chmod(stat.S_IMODE(mode) | 0o700)
        for name, (part, _) in LINKS.items():
            with contextlib.suppress(FileExistsError):
                (directory / name).symlink_to(part)

    def save(self, record: SandboxRecord) -> None:
        """Replace the record atomically and durably.

        On failure, raise ``StoreUnavailable`` or ``StoreFull`` and leave the old record in place.
        """
        path = self.path(record.id) / RECORD
        with translate_os_errors(self._directory, "sandbox records"):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary = path.with_suffix(TEMP_SUFFIX)
            with temporary.open("wb") as file:
                file.write(msgspec.json.encode(record))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        assert self._known is not None
        self._known[record.id] = record
        self._unsaved.discard(record.id)

    def try_save(self, record: SandboxRecord) -> None:
        """Save the record if possible. If the disk is full, ``save_pending`` retries later."""
        try:
            self.save(record)
        except StoreUnavailable as error:
            if record.id not in self._unsaved:
                logger.warning("cannot save the state of %s; will retry: %s", record.id, error)
            self._unsaved.add(record.id)

    def save_pending(self) -> None:
        """Retry the saves that failed in ``try_save``."""
        for record in [record for record in self.list_all() if record.id in self._unsaved] if self._unsaved else ():
            self.try_save(record)

    def end(self, record: SandboxRecord, reason: str) -> None:
        """Mark the sandbox as ended, then delete its files. After a crash in between, ``clean_up`` deletes them."""
        record.ended_at, record.end = dt.datetime.now(dt.UTC), reason
        try:
            self.save(record)
        except StoreFull:  # the user may be deleting the sandbox to free space
            self._remove_files(record)
            (self.path(record.id) / RECORD).unlink(missing_ok=True)
            self.try_save(record)
        except StoreUnavailable:  # the sandbox still exists and can be deleted later
            record.ended_at = None
            raise
        self._remove_files(record)

    def clean_up(self) -> None:
        """Delete the leftover files of ended sandboxes, and records that are too old or too many."""
        now = dt.datetime.now(dt.UTC)
        ended = 0
        for record in self.list_all():
            if record.ended_at is None:
                continue
            ended += 1
            self._remove_files(record)
            if ended > MAX_ENDED or (now - record.ended_at).total_seconds() > ENDED_SECONDS:
                self.delete(record)

    def delete(self, record: SandboxRecord) -> None:
        assert self._known is not None
        self._known.pop(record.id, None)
        self._unsaved.discard(record.id)
        remove_tree(str(self.path(record.id)))

    def _remove_files(self, record: SandboxRecord) -> None:
        for part in (*PARTS, VM):
            remove_tree(str(self.path(record.id) / part))
        for name in LINKS:
            (self.path(record.id) / name).unlink(missing_ok=True)


def _decode(content: bytes, path: Path) -> SandboxRecord:
    """Decode a record. Replace a corrupt one with a record without grants, so that the files remain accessible."""
    try:
        return msgspec.json.decode(content, type=SandboxRecord)
    except msgspec.DecodeError as error:
        logger.warning("%s is corrupt: %s", path, error)
    known = _RECORD_PREFIX.match(content)
    namespace, name = known.groups(b"") if known else (b"", b"")
    now = dt.datetime.now(dt.UTC)
    return SandboxRecord(
        namespace=namespace.decode() or DEFAULT_NAMESPACE,
        asked=CreateSandboxRequest(
            id=path.parent.name,
            name=name.decode() or None,
            keep=MAX_KEEP_SECONDS,
            isolation=Isolation.MAXIMUM if path.with_name(VM).exists() else Isolation.STANDARD,
        ),
        created_at=now,
        used_at=now,
        pause=f"{path} is corrupt, so the sandbox has lost its grants, secrets and limits",
    )


def filter_sandboxes(views: Iterable[SandboxView], query: SandboxesQuery) -> list[SandboxView]:
    """Return the sandboxes that match a query."""
    labels = dict(text.partition("=")[::2] if "=" in text else (text, ANY_VALUE) for text in query.label)
    return [
        view
        for view in views
        if (not query.state or view.state in query.state)
        and all(name in view.labels and value in (ANY_VALUE, view.labels[name]) for name, value in labels.items())
        and (query.tag is None or query.tag in view.tags)
    ]


def check_new(name: str | None, existing: Sequence[str | None]) -> None:
    """Raise an error unless a sandbox can be added to a namespace whose sandboxes have the names ``existing``."""
    if name is not None and name in existing:
        raise Conflict(
            f"sandbox {name!r} already exists",
            hint=f"use the existing sandbox, delete it (`blixard sandbox delete {name}`), or choose another name",
        )
    if len(existing) >= MAX_SANDBOXES:
        raise LimitExceeded(
            f"there are {len(existing)} sandboxes; the limit is {MAX_SANDBOXES}",
            hint="list them with `blixard sandbox list`, and delete some with `blixard sandbox delete`",
        )


def quota_error(namespace: str, used: int, limit: int) -> QuotaExceeded:
    return QuotaExceeded(
        f"quota exceeded: namespace {namespace} is limited to "
        f"{plural(limit, 'running sandbox', 'running sandboxes')}, and all of them are busy",
        quota="sandboxes",
        used=used,
        allowed=limit,
        retry_after=RETRY_SECONDS,
        hint=f"{PAUSE_ONE}; or ask an owner: `blixard quota set {namespace} --sandboxes N`",
    )


def read_only_error() -> Forbidden:
    return Forbidden(
        "the sandbox is paused, and a read-only token cannot resume it",
        hint="use a token with the `submit` scope, or retry while the sandbox is running",
    )


def not_listening_error() -> NotFound:
    return NotFound(
        "the sandbox is paused, so no program is listening",
        hint="start the program again, or resume a sandbox with maximum isolation",
    )


def sandbox_ended_error(record: SandboxRecord) -> SandboxEnded:
    name = record.asked.name or record.id
    return SandboxEnded(
        f"sandbox {name} has been deleted: {record.end}", hint="create a new one with `blixard sandbox create`"
    )


def disk_usage(directory: Path) -> int:
    """Return the disk usage of a directory tree in bytes.

    ``os.fwalk`` is unsuitable because it is recursive, and programs can nest directories beyond the recursion limit.
    """
    size, name, parent_fd = 0, str(directory), None
    levels: list[tuple[int, list[str]]] = []
    try:
        while True:
            with contextlib.suppress(OSError):
                fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent_fd)
                levels.append((fd, []))
                with os.scandir(fd) as entries:
                    for entry in entries:
                        with contextlib.suppress(OSError):
                            size += entry.stat(follow_symlinks=False).st_blocks * 512
                            if entry.is_dir(follow_symlinks=False):
                                levels[-1][1].append(entry.name)
            while levels and not levels[-1][1]:
                os.close(levels.pop()[0])
            if not levels:
                return size
            parent_fd = levels[-1][0]
            name = levels[-1][1].pop()
    finally:
        for fd, _ in levels:
            os.close(fd)
