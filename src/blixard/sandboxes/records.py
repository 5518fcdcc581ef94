"""The options and state of a sandbox, and the names in its directory."""

from __future__ import annotations

import datetime as dt
import time
from collections.abc import Iterable

import msgspec

from blixard.domain.image import Image
from blixard.domain.quota import RETRY_SECONDS
from blixard.domain.requirements import ANY_VALUE, Isolation
from blixard.domain.rules.namespaces import SharedGrants
from blixard.domain.spec import DEFAULT_QUEUE
from blixard.domain.text.quantities import plural
from blixard.errors import (
    Forbidden,
    NotFound,
    QuotaExceeded,
    SandboxEnded,
)
from blixard.protocol.boxes import (
    KEEP_FOREVER,
    MAX_KEEP_SECONDS,
    CreateSandboxRequest,
    ExtendSandboxRequest,
    SandboxesQuery,
    SandboxState,
    SandboxView,
)
lazy from blixard.sandboxes.request import check_durations, check_permissions, drop_revoked

ENDED_SECONDS = 7 * 24 * 3600.0
"""How long the record of a deleted sandbox is kept."""
MIN_UNSAVED_SECONDS = 7 * 24 * 3600.0
"""Files that no checkpoint has are kept for at least this long, whatever the sandbox's ``keep`` is."""
MAX_ENDED = 1_000
PAUSE_ONE = "try again later, or pause a sandbox with `blixard sandbox pause`"
NO_MEMORY = "isolation"
"""The field of the ``LimitExceeded`` with which a worker refuses to start a VM."""
RECORD, TEMP_SUFFIX = "record.json", ".new"
"""The file that labels a working copy, and the suffix of the temporary file that replaces it.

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
LOCK = "requirements.txt"
"""A sandbox's copy of its image's lock. The blob may have been pruned by the time the image has to be rebuilt."""
CANCELLED = "the sandbox's placeholder job was cancelled"
KILLED = "the sandbox host process was killed"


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
    tmp_loss: str | None = None
    """What its last run could not keep of ``/tmp``."""
    compatibility: str = ""
    """The release and host that saved its memory, if it has any. See ``SandboxHost.resumable``."""
    epoch: int = 0
    """Rises with each move between workers. A working copy from an earlier epoch is obsolete."""
    stamp: int = 0
    """In a label, the time in microseconds of the copy's latest run or checkpoint, or 0 if it is unknown."""
    store: str = ""
    """In a remote worker's label, the ID of the store that last ran the copy. No other store may delete it."""

    @classmethod
    def new(cls, namespace: str, request: CreateSandboxRequest) -> SandboxRecord:
        now = dt.datetime.now(dt.UTC)
        return cls(namespace=namespace, asked=msgspec.structs.replace(request, files={}), created_at=now, used_at=now)

    @property
    def id(self) -> str:
        return self.asked.id

    @property
    def in_vm(self) -> bool:
        return self.asked.isolation is Isolation.MAXIMUM

    @property
    def may_hold_secrets(self) -> bool:
        """Whether it has ever had a secret, which its programs may have written to a file."""
        return bool(self.asked.secrets) or self.had_secrets

    @property
    def is_queued(self) -> bool:
        """Whether its runs wait in the job queue, because of limits, a fair-share key or a queue."""
        return bool(self.asked.limits or self.asked.share or self.asked.queue != DEFAULT_QUEUE)

    @property
    def can_expire(self) -> bool:
        return self.asked.keep != KEEP_FOREVER

    @property
    def stray_keep(self) -> dt.timedelta:
        """How long a worker keeps a copy that its store does not use. No user could delete it, so it always expires."""
        return dt.timedelta(seconds=min(self.asked.keep, MAX_KEEP_SECONDS))

    @property
    def kept_since(self) -> dt.datetime:
        return self.used_at if self.extended_at is None else max(self.used_at, self.extended_at)

    @property
    def expires_at(self) -> dt.datetime:
        return self.kept_since + dt.timedelta(seconds=self.asked.keep)

    def get_unsaved_expiry(self, since: dt.datetime) -> dt.datetime:
        """Return when files that no checkpoint has expire, counting from ``since``."""
        return since + max(self.stray_keep, dt.timedelta(seconds=MIN_UNSAVED_SECONDS))

    def advance_stamp(self, minimum: int) -> None:
        """Mark the copy as newer than before and than ``minimum``, which another worker's clock may have produced."""
        self.stamp = max(self.stamp + 1, minimum + 1, time.time_ns() // 1000)

    def extend(self, request: ExtendSandboxRequest, allowed: SharedGrants | None, now: dt.datetime) -> bool:
        """Apply the request, dropping grants beyond ``allowed``. Return whether the permissions changed."""
        old, fields = self.asked, msgspec.structs.asdict(request)
        del fields["drop_revoked"]
        new = msgspec.structs.replace(old, **{name: value for name, value in fields.items() if value is not None})
        check_durations(new)
        if allowed is not None:
            new = drop_revoked(new, allowed)
        check_permissions(new)
        self.asked, self.had_secrets = new, self.had_secrets or bool(old.secrets)
        self.extended_at = now
        self.is_warned = False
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
            expires_at=self.expires_at if state is SandboxState.PAUSED and self.can_expire else None,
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
            tmp_loss=self.tmp_loss if state is SandboxState.PAUSED else None,
            may_hold_secrets=self.may_hold_secrets,
        )

    def _get_reason(self) -> str:
        if self.ended_at:
            return f"ended: {self.end}; its files were deleted"
        kept = "files and memory" if self.compatibility else "files"
        return f"paused: {self.pause_report}; the next call resumes it with its {kept}, which are {self.expiry}"

    @property
    def pause_report(self) -> str:
        return self.pause if self.tmp_loss is None else f"{self.pause}; {self.tmp_loss}"

    @property
    def expiry(self) -> str:
        return format_expiry(self.expires_at) if self.can_expire else "kept until it is deleted"


def format_expiry(at: dt.datetime) -> str:
    return f"kept until {at:%Y-%m-%d %H:%M} UTC"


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


def secret_files_error() -> Forbidden:
    return Forbidden(
        "the sandbox has had secrets, which its files may contain, so a read-only token cannot read them",
        hint="use a token with the `submit` scope",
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
