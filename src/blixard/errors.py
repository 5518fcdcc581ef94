"""Every error that Blixard raises, as one tree.

BlixardError
├── CallerError                 the caller's mistake: nothing was changed
│   ├── InvalidRequest          a value is wrong; names the field and the fix
│   │   ├── LimitExceeded       a value is larger than a named limit
│   │   ├── ValueRefused        a value would not arrive equal
│   │   └── UnsafeRun           a run would get a wrong result, lose data or repeat a side effect
│   ├── ConfigError             a setting is wrong; names its file or variable
│   ├── NotFound                no such thing
│   │   ├── JobNotFound, WorkerNotFound, BatchNotFound, BlobNotFound, TokenNotFound, ImageNotFound
│   │   ├── VmNotFound, ScheduleNotFound, WebhookNotFound, SecretNotFound
│   │   └── LimitNotFound, QueueNotFound, SandboxNotFound, NamespaceNotFound, TriggerNotFound
│   ├── EventsGone              events were removed before they were read
│   ├── Conflict                the thing is not in a state that allows this
│   │   ├── InvalidTransition   the job's state machine refuses
│   │   ├── SandboxEnded        a sandbox has ended and cannot be resumed
│   │   ├── StepChanged         a job makes other durable steps than in an earlier attempt
│   │   ├── StreamRestarted     values that a reader has received were withdrawn
│   │   └── IdTaken             the id belongs to a different job
│   ├── QuotaExceeded           the namespace has used up a quota
│   ├── Unauthenticated         no valid token
│   │   └── LoginFailed         the sign-in at the provider did not lead to a person
│   ├── Forbidden               the token lacks the scope
│   │   ├── StorePaused         a restored or copied store waits for `blixard store resume`
│   │   └── NotAMember          the person is known, and has no role here
│   ├── ImageBuildFailed        a job's image cannot be built
│   └── NotSupportedHere        this host cannot give the isolation or feature asked for
├── JobError                    the job itself ended without a result
│   ├── JobFailed               its code failed; carries exit code and remote traceback
│   │   └── ChildFailed         a workflow did not handle the failure of a child
│   ├── JobTimedOut             it ran longer than its timeout
│   ├── JobExpired              it did not start before it expired
│   └── JobCancelled            a user or program cancelled it
├── CommandFailed               a command in a sandbox failed, and its caller had asked for an error
├── WorkerError                 a worker is gone or may not go on
│   ├── WorkerLost              too many workers died while running the job
│   ├── SessionExpired          the worker's session was declared dead; register again
│   ├── LeaseLost               another worker has the attempt now
│   └── MachineLost             a virtual machine ended, hangs or does not answer
├── Unavailable                 try again later; nothing is known to be wrong with the request
│   ├── StoreUnavailable        the database cannot be opened, read or written
│   │   ├── StoreFull           the disk is full
│   │   ├── StoreDamaged        the database has damaged pages
│   │   ├── StoreDiverged       a node's data differs from the majority's
│   │   └── StoreGone           the data directory was deleted or replaced
│   ├── ServerFull              the server has as many connections as it may; it has read nothing of the request
│   ├── VmUnavailable           there is no VM manager
│   ├── ImageUnavailable        an image's index or registry is unreachable, or the disk is full
│   ├── NotEnoughMemory         the host has not the memory that a machine needs
│   ├── ServerUnreachable       no answer from the server
│   ├── OutcomeUnknown          the write may or may not have happened; repeat it with the same id
│   └── WaitTimedOut            the caller stopped waiting; the job goes on
└── InternalError               our own bug
    ├── ConstraintFailed        the database refused a row that should not have been written
    └── WrongPhase              a part was used before it started, or after it stopped
"""

from __future__ import annotations

import errno

MAX_LINE_LENGTH = 2_000
MAX_MESSAGE_LENGTH = 25_000
"""No line or message of an error is longer than these, unless it quotes oversized input."""
KEPT_LENGTH = 100
"""Characters that remain at each end of such a text."""


def is_disk_full(error: BaseException) -> bool:
    """Return whether the error was caused by a full disk or an exceeded disk quota."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def shorten(text: str) -> str:
    """Cut oversized input out of the middle of an error's text. The ends say what was wrong with it."""
    if len(text) <= MAX_LINE_LENGTH:
        return text
    if len(text) <= MAX_MESSAGE_LENGTH and "\n" in text:
        return "\n".join(map(shorten, text.split("\n")))
    return f"{text[:KEPT_LENGTH]}[… {len(text) - 2 * KEPT_LENGTH} characters omitted …]{text[-KEPT_LENGTH:]}"


def unencodable_error(error: Exception) -> InvalidRequest:
    """Return the error for a caller's value that an encoder has refused."""
    if isinstance(error, UnicodeEncodeError):  # from an argument, an environment variable or a file name
        hint = "jobs accept only UTF-8 text; if this is a file name, rename the file"
        return InvalidRequest(f"{error.object[:80]!r} is not UTF-8 text", hint=hint)
    reason = "it is nested too deeply" if isinstance(error, RecursionError) else error
    return InvalidRequest(f"a value cannot be sent: {reason}")


def restore(cls: type[BlixardError], args: tuple[object, ...], state: dict[str, object]) -> BlixardError:
    """Restore a pickled error."""
    error = cls.__new__(cls, *args)
    vars(error).update(state)
    return error


class BlixardError(Exception):
    """Base class of all Blixard errors.

    ``code`` is a stable identifier that is also sent over HTTP. ``hint`` suggests what to do next.
    """

    code = "error"
    tells_hint = False
    """Whether ``str(error)`` includes the hint."""

    def __init__(self, message: str, *, hint: str | None = None) -> None:
        if not isinstance(self, JobError):  # A job's own message is its output, and has a limit of its own.
            message, hint = shorten(message), hint and shorten(hint)
        super().__init__(message)
        self.message = message
        self.hint = hint
        if hint and not self.tells_hint:
            self.add_note(f"hint: {hint}")  # shown in the traceback of an uncaught error

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling; the default implementation cannot restore exceptions with keyword arguments."""
        return restore, (type(self), self.args, vars(self))


class CallerError(BlixardError):
    """The request was rejected because of a mistake by the caller. Nothing was changed."""

    code = "caller_error"


class InvalidRequest(CallerError):
    """A value is invalid; ``field`` identifies it."""

    code = "invalid_request"
    reason: str | None = None
    """A stable identifier of the cause, where callers must distinguish one: ``max_classes`` or ``missing_file``."""

    def __init__(self, message: str, *, field: str | None = None, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.field = field and shorten(field)


class LimitExceeded(InvalidRequest):
    """A value exceeds the limit named in the message."""

    code = "limit_exceeded"


class ValueRefused(InvalidRequest):
    """A value would not arrive equal. Neither the job nor its parent retries this error automatically."""

    code = "value_refused"
    __blixard_retryable__ = False


class UnsafeRun(InvalidRequest):
    """A run would get a wrong result or repeat a side effect. Neither the job nor its parent retries automatically."""

    code = "unsafe_run"
    __blixard_retryable__ = False


class ConfigError(CallerError):
    """A setting is unknown or invalid. The message gives its file and line, or its environment variable."""

    code = "config_error"


class NotFound(CallerError):
    """The resource does not exist in this namespace."""

    code = "not_found"


class JobNotFound(NotFound):
    """No job has this id. A finished job is deleted after its retention period."""

    code = "job_not_found"

    def __init__(self, job_id: str) -> None:
        super().__init__(f"job {job_id!r} not found", hint="run `blixard jobs` to list jobs")
        self.job_id = job_id


class WorkerNotFound(NotFound):
    """No worker has this name or session id."""

    code = "worker_not_found"

    def __init__(self, worker: str) -> None:
        super().__init__(f"worker {worker!r} not found", hint="run `blixard workers` to list workers")
        self.worker = worker


class BatchNotFound(NotFound):
    """No map or batch has this id."""

    code = "batch_not_found"

    def __init__(self, batch_id: str) -> None:
        super().__init__(f"batch {batch_id!r} not found", hint="run `blixard maps` to list batches")
        self.batch_id = batch_id


MISSING_BLOB_HINT = "check the server's storage.blob_url or the volume of its blobs/, and run `blixard verify` there"
DAMAGED_BLOB_HINT = "check the disk, then upload the blob again or run the job again"


class BlobNotFound(NotFound):
    """The blob does not exist, or it was set aside because its content did not match its digest."""

    code = "blob_not_found"

    def __init__(self, digest: str, *, was_damaged: bool = False) -> None:
        if was_damaged:
            super().__init__(f"blob {digest} was corrupt and has been quarantined", hint=DAMAGED_BLOB_HINT)
        else:
            hint = f"upload the blob first, then resubmit the job. If it was stored before, {MISSING_BLOB_HINT}"
            super().__init__(f"blob {digest} not found", hint=hint)
        self.digest = digest


class NamespaceNotFound(NotFound):
    """No namespace has this name."""

    code = "namespace_not_found"

    def __init__(self, namespace: str) -> None:
        super().__init__(
            f"namespace {namespace!r} not found", hint="an owner can list namespaces with `blixard namespace list`"
        )
        self.namespace = namespace


class TokenNotFound(NotFound):
    """No token has this id."""

    code = "token_not_found"

    def __init__(self, token_id: str) -> None:
        super().__init__(f"token {token_id!r} not found", hint="run `blixard token list` to list tokens")
        self.token_id = token_id


class ImageNotFound(NotFound):
    """No named image, or no guest image on this host, has this name or digest."""

    code = "image_not_found"

    def __init__(self, image: str, *, reason: str = "") -> None:
        super().__init__(
            f"there is no image {image!r}{': ' if reason else ''}{reason}",
            hint="list images with `blixard image list`, or build one with `blixard image build`",
        )
        self.image = image


class VmNotFound(NotFound):
    """No virtual machine on this host has this id."""

    code = "vm_not_found"

    def __init__(self, vm: str) -> None:
        super().__init__(f"virtual machine {vm!r} not found", hint="run `blixard vms` to list VMs")
        self.vm = vm


class ScheduleNotFound(NotFound):
    """No schedule has this name."""

    code = "schedule_not_found"

    def __init__(self, schedule: str) -> None:
        super().__init__(f"schedule {schedule!r} not found", hint="run `blixard schedule list` to list schedules")
        self.schedule = schedule


class WebhookNotFound(NotFound):
    """No webhook has this name."""

    code = "webhook_not_found"

    def __init__(self, webhook: str) -> None:
        super().__init__(f"webhook {webhook!r} not found", hint="run `blixard webhook list` to list webhooks")
        self.webhook = webhook


class TriggerNotFound(NotFound):
    """No trigger has this name."""

    code = "trigger_not_found"

    def __init__(self, trigger: str) -> None:
        super().__init__(f"trigger {trigger!r} not found", hint="run `blixard trigger list` to list triggers")
        self.trigger = trigger


class SecretNotFound(NotFound):
    """No secret has this name."""

    code = "secret_not_found"

    def __init__(self, secret: str) -> None:
        super().__init__(f"secret {secret!r} not found", hint="run `blixard secret list` to list secrets")
        self.secret = secret


class SandboxNotFound(NotFound):
    """No persistent sandbox has this name or id."""

    code = "sandbox_not_found"

    def __init__(self, sandbox: str) -> None:
        super().__init__(f"sandbox {sandbox!r} not found", hint="run `blixard sandbox list` to list sandboxes")
        self.sandbox = sandbox


class LimitNotFound(NotFound):
    """No concurrency or rate limit has this name."""

    code = "limit_not_found"

    def __init__(self, limit: str) -> None:
        super().__init__(
            f"limit {limit!r} not found",
            hint=f"list limits with `blixard limit list`, or create this one with `blixard limit set {limit}`",
        )
        self.limit = limit


class QueueNotFound(NotFound):
    """No job has used this queue, and it has no settings."""

    code = "queue_not_found"

    def __init__(self, queue: str) -> None:
        super().__init__(f"no job has used the queue {queue!r} yet", hint="run `blixard queue list` to list queues")
        self.queue = queue


class EventsGone(CallerError):
    """Events following ``after`` expired, or a restore undid them; ``oldest`` is the next one available."""

    code = "events_gone"

    def __init__(self, after: int, oldest: int) -> None:
        super().__init__(
            f"the events from {after + 1} to {oldest - 1} are no longer kept",
            hint=f"continue after {oldest - 1}; query the jobs for their current state",
        )
        self.after = after
        self.oldest = oldest

    @classmethod
    def by_restore(cls, after: int, oldest: int) -> EventsGone:
        """Return the error for a position that a restore has undone."""
        error = cls(after, oldest)
        error.message = f"the store was restored from a backup that does not have event {after}"
        error.args = (error.message,)
        return error


class Conflict(CallerError):
    """The resource exists, but its current state does not allow this operation."""

    code = "conflict"


class SandboxEnded(Conflict):
    """The sandbox has terminated and cannot be resumed."""

    code = "sandbox_ended"


class InvalidTransition(Conflict):
    """The job's state does not allow this operation. For example, a completed job cannot be retried."""

    code = "invalid_transition"

    def __init__(self, job_id: str, state: str, wanted: str, *, hint: str | None = None) -> None:
        super().__init__(f"job {job_id!r} is {state} and cannot be {wanted}", hint=hint)
        self.job_id = job_id
        self.state = state
        self.wanted = wanted


class StepChanged(Conflict):
    """The job's durable steps, or their order, differ from an earlier attempt, so stored results cannot be replayed."""

    code = "step_changed"
    __blixard_retryable__ = False


class StreamRestarted(Conflict):
    """A job's stream no longer has some values that the reader has received, so it must be read from the start."""

    code = "stream_restarted"


class IdTaken(Conflict):
    """A different job already has the submitted id."""

    code = "id_taken"

    def __init__(self, job_id: str) -> None:
        super().__init__(
            f"the id {job_id!r} belongs to a different job",
            hint="submit with another id, or omit the id to generate a new one",
        )
        self.job_id = job_id


class QuotaExceeded(CallerError):
    """The namespace has exhausted a quota, and nothing was stored.

    ``retry_after`` is the number of seconds to wait before retrying. It has no value if the request alone exceeds the
    quota.
    """

    code = "quota_exceeded"

    def __init__(
        self,
        message: str,
        *,
        quota: str,
        used: int,
        allowed: int,
        retry_after: int | None = None,
        hint: str | None = None,
    ) -> None:
        super().__init__(message, hint=hint)
        self.quota = quota
        self.used = used
        self.allowed = allowed
        self.retry_after = retry_after


class Unauthenticated(CallerError):
    """The request has no token, or its token is unknown, expired or revoked."""

    code = "unauthenticated"


class LoginFailed(Unauthenticated):
    """A sign-in link is not valid, or the identity provider gave no trustworthy confirmation of the user."""

    code = "login_failed"


class Forbidden(CallerError):
    """The token lacks a scope, or the namespace or parent job lacks a permission."""

    code = "forbidden"


class NotAMember(Forbidden):
    """The user is authenticated but has no role on this server."""

    code = "not_a_member"


class StorePaused(Forbidden):
    """The store was restored or copied, and refuses this operation until `blixard store resume`."""

    code = "store_paused"


class NotSupportedHere(CallerError):
    """The host does not support the requested isolation level or feature.

    Blixard never silently falls back to a weaker one. `blixard doctor` reports what is missing.
    """

    code = "not_supported_here"


class ImageBuildFailed(CallerError):
    """A job's image cannot be built, and trying again would not help."""

    code = "image_build_failed"


class JobError(BlixardError):
    """The job finished without a result.

    ``error_type`` is the name of the exception that the job raised, or a Blixard error type such as ``MemoryLimit``.
    """

    code = "job_error"
    tells_hint = True

    def __init__(
        self,
        message: str,
        *,
        job_id: str,
        exit_code: int | None = None,
        traceback: str | None = None,
        error_type: str | None = None,
        hint: str | None = None,
    ) -> None:
        super().__init__(message, hint=hint)
        self.job_id = job_id
        self.exit_code = exit_code
        self.error_type = error_type
        self.traceback = traceback

    def __str__(self) -> str:
        text = f"{self.message}\n\n{self.traceback}" if self.traceback else self.message
        return f"{text.rstrip()}\nhint: {self.hint}" if self.hint else text


class JobFailed(JobError):
    """The job's code raised an exception or exited with an error, and will not be retried."""

    code = "job_failed"


class ChildFailed(JobFailed):
    """A workflow failed because its code did not handle a child's failure. The message names the first cause."""

    code = "child_failed"


class JobTimedOut(JobError):
    """The last attempt timed out or missed its heartbeat, or ``total_timeout`` elapsed."""

    code = "job_timed_out"


class JobExpired(JobError):
    """The job did not start within ``expires`` and was never run."""

    code = "job_expired"


class JobCancelled(JobError):
    """The job was cancelled."""

    code = "job_cancelled"


class CommandFailed(BlixardError):
    """A command that was run in a sandbox with ``check=True`` failed."""

    code = "command_failed"

    def __init__(self, message: str, *, exit_code: int, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.exit_code = exit_code


class WorkerError(BlixardError):
    """A worker is gone, or may no longer run its jobs."""

    code = "worker_error"


class WorkerLost(WorkerError):
    """More workers than ``max_lost`` died while running the job, or a job with ``at_most_once`` was interrupted."""

    code = "worker_lost"


class SessionExpired(WorkerError):
    """The worker's session has expired and its jobs are being reassigned. Stop them and register again."""

    code = "session_expired"


class LeaseLost(WorkerError):
    """The attempt is stale: a newer attempt owns the job, or the job has finished. Nothing was changed."""

    code = "lease_lost"


class MachineLost(WorkerError):
    """A virtual machine exited or stopped responding, and its attempt is lost. The message gives the cause."""

    code = "machine_lost"


class Unavailable(BlixardError):
    """The request cannot be served now. Try again later."""

    code = "unavailable"


class StoreUnavailable(Unavailable):
    """The store is temporarily unavailable.

    In a response to a worker, ``leases`` is ``kept`` if no other process can take over its leases in the meantime.
    """

    code = "store_unavailable"

    def __init__(self, message: str, *, hint: str | None = None, leases: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.leases = leases


class StoreFull(StoreUnavailable):
    """The write failed because the disk is full. Free some space; no acknowledged data is lost."""

    code = "store_full"


class StoreDamaged(StoreUnavailable):
    """The database has corrupt pages. Operations that need them fail on every retry."""

    code = "store_damaged"


class StoreDiverged(StoreUnavailable):
    """A cluster node has stopped serving, because its data differs from the majority's. Use another node."""

    code = "store_diverged"


class StoreGone(StoreUnavailable):
    """The data directory and its jobs were deleted or replaced while in use."""

    code = "store_gone"


class ServerFull(Unavailable):
    """The server has too many connections, and has not read the request."""

    code = "server_full"


class VmUnavailable(Unavailable):
    """There is no VM manager in this process."""

    code = "vm_unavailable"

    def __init__(
        self, message: str = "VM manager is not available (SKIP_VM_MANAGER may be set)", *, hint: str | None = None
    ) -> None:
        super().__init__(message, hint=hint or "run `blixard doctor` to check for missing prerequisites")


class ImageUnavailable(Unavailable):
    """An image cannot be built now, because its index or registry is unreachable or the disk is full."""

    code = "image_unavailable"


class NotEnoughMemory(Unavailable):
    """The host does not have enough free memory for the virtual machine."""

    code = "not_enough_memory"


class ServerUnreachable(Unavailable):
    """The server did not respond."""

    code = "server_unreachable"


class OutcomeUnknown(Unavailable):
    """The connection was lost after the request was sent. It is safe to retry with the same ids."""

    code = "outcome_unknown"
    job_ids: tuple[str, ...] = ()
    """The jobs that a submission may have stored, except those of a map."""


class WaitTimedOut(Unavailable):
    """The wait timed out before the job finished. The job is not affected."""

    code = "wait_timed_out"


class InternalError(BlixardError):
    """A bug in Blixard. Please report it with the request id."""

    code = "internal_error"


class ConstraintFailed(InternalError):
    """The statement violated a CHECK, UNIQUE or NOT NULL constraint. Nothing was changed."""

    code = "constraint_failed"


class WrongPhase(InternalError):
    """A component was used before it was started or after it was stopped."""

    code = "wrong_phase"
