"""What users and programs have requested, and what has been observed since. Times are in microseconds."""

from dataclasses import dataclass, field
from typing import NamedTuple

from blixard.domain.job import NewJob
from blixard.domain.spec import JobSpec

FINISHED = {"completed", "failed", "cancelled"}
LEASED = {"claimed", "in_progress"}


class Status(NamedTuple):
    """What a listing shows of a job."""

    state: str = "new"
    error: str | None = None
    finished_at: int | None = None
    is_cancelling: bool = False


@dataclass(frozen=True)
class Request:
    """A submission of one job."""

    spec: JobSpec
    job: NewJob
    program: tuple
    batch: str | None = None
    is_inherited: bool = False
    """Whether it comes from ``job.submit``."""
    token: str | None = None
    """The name of the token that a user submitted it with."""

    def __deepcopy__(self, _memo):
        return self


@dataclass(eq=False)
class Job:
    """A job from its submission on. If its id is submitted again after its deletion, that is another ``Job``."""

    id: str
    request: Request
    parent: "Job | None"
    created_at: int
    due_at: int
    status: Status = field(default_factory=Status)
    is_stored: bool = True
    was_erased: bool = False
    """Whether a user deleted it."""
    unmet: set = field(default_factory=set)
    """The dependencies that have not had their required outcome since the job was submitted or reopened."""
    inputs: list = field(default_factory=list)
    """The jobs whose results it takes, if all of them were stored when it was submitted."""

    history: int = 0
    steps: set = field(default_factory=set)
    wake_at: dict = field(default_factory=dict)
    children: list = field(default_factory=list)
    """The children of the current history."""

    was_claimed: bool = False
    was_claimed_since_reopening: bool = False
    was_reopened: bool = False
    reopened_at: int = 0
    """When it was last reopened, or the end of the period over which that retry was spread."""
    is_suspended: bool = False
    is_running: bool = False
    """Whether a worker has started its code, and has not reported the outcome."""
    awaits_signal: bool = False
    has_raised: bool = False
    failures: int = 0
    backoff_until: int = 0
    needs_user: str | None = None
    """Why nothing automatic may repeat the job."""
    may_repeat: bool = False
    """Whether a user has retried a job above it since it was stopped."""
    is_owed_retry: bool = False
    """Whether its workflow was retried automatically since it failed with an ordinary error."""

    @property
    def spec(self):
        return self.request.spec

    @property
    def state(self):
        return self.status.state

    @property
    def is_finished(self):
        return self.state in FINISHED

    @property
    def is_stopped(self):
        """Whether it has finished, or its worker has been told to stop it."""
        return self.is_finished or self.status.is_cancelling

    @property
    def depth(self):
        return 0 if self.parent is None else self.parent.depth + 1

    @property
    def root(self):
        return self if self.parent is None else self.parent.root

    def matches(self, where):
        """Apply a filter without states. A child has the token and the fair-share key of its parent."""
        share = self.root.spec.share
        keys = {share and share.key, *(limit.key for limit in self.spec.limits)}
        has_ended = self.is_finished and (
            where.ended_until is None or self.status.finished_at < where.ended_until.timestamp() * 1e6
        )
        return (
            where.queue in {None, self.spec.queue}
            and where.name in {None, self.spec.name}
            and where.tag in {None, *self.spec.tags}
            and where.batch in {None, self.request.batch}
            and where.key in {None, *keys}
            and where.actor in {None, self.root.request.token}
            and (where.contains is None or where.contains.encode() in bytes(self.request.job.arguments))
            and (where.ended_until is None or has_ended)
        )

    def list_descendants(self):
        return [job for child in self.children for job in (child, *child.list_descendants())]


class Change(NamedTuple):
    job: Job
    before: Status

    @property
    def is_reopening(self):
        """A job may be reopened and cancelled again in one operation, and then has another finish time."""
        return self.before.finished_at not in {None, self.job.status.finished_at}

    @property
    def is_stop(self):
        was_stopped = self.before.state in FINISHED or self.before.is_cancelling
        return self.job.is_stopped and (self.is_reopening or not was_stopped)


@dataclass
class Ledger:
    jobs: dict = field(default_factory=dict)
    """The latest job with each id, including deleted ones."""
    batches: dict = field(default_factory=dict)
    """The ids of each batch's jobs."""
    limits: dict = field(default_factory=dict)
    """The rule of each ("limit", name) and ("queue", name)."""
    last_starts: dict = field(default_factory=dict)
    """The claim time of the latest first attempt under each key of a rate limit."""
    paused: set = field(default_factory=set)
    paused_functions: set = field(default_factory=set)
    has_moves: bool = False
    max_running: int = 0
    schedule: Request | None = None
    forbids_overlap: bool = False
    foreign: set = field(default_factory=set)
    """The jobs of the other namespace."""
    sessions: list = field(default_factory=list)

    def list_stored(self):
        return [job for job in self.jobs.values() if job.is_stored]

    def list_unfinished(self):
        return [job for job in self.jobs.values() if not job.is_finished]

    def list_members(self, dependency):
        """Return the jobs that the id of a job or batch stands for."""
        return [self.jobs[job_id] for job_id in self.batches.get(dependency, [dependency]) if job_id in self.jobs]

    def get_outcome(self, dependency):
        """Return the last known outcome of a job or batch, or None while it is unfinished."""
        members = self.list_members(dependency)
        if len(members) < len(self.batches.get(dependency, [dependency])):
            return None
        states = {job.state for job in members}
        if states - FINISHED:
            return None
        return next(state for state in ("failed", "cancelled", "completed") if state in states)

    def is_met(self, edge):
        outcome = self.get_outcome(edge.job)
        return outcome is not None and edge.on in {"ended", outcome}

    def list_limits(self, job):
        """Return the key and rule of each limit that applies to a job."""
        keys = [("queue", job.spec.queue, ""), *(("limit", limit.name, limit.key) for limit in job.spec.limits)]
        return [(key, self.limits[key[:2]]) for key in keys if key[:2] in self.limits]

    def list_competitors(self, key):
        """Return the unfinished jobs under a limit's key."""
        return [job for job in self.list_unfinished() if any(key == other for other, _ in self.list_limits(job))]

    def add(self, job_id, request, parent, now):
        new = request.job
        due_at = now + int((new.delay or 0) * 1e6) if new.run_at is None else new.run_at
        job = Job(job_id, request, parent, now, due_at, unmet=set(new.after))
        inputs = [member for item in new.results for member in self.list_members(item.job)]
        job.inputs = inputs if all(member.is_stored for member in inputs) else []
        self.jobs[job_id] = job
        if parent is not None:
            parent.children.append(job)
        return job

    def record(self, changes, now, *, is_manual):
        """Note the consequences of an operation. ``is_manual`` is true if a user asked for its retries."""
        for change in changes:
            if change.is_reopening:
                change.job.reopened_at = now
                self._reopen(change.job, is_manual=is_manual)
        for job in self.jobs.values():
            if job.unmet:
                job.unmet = {edge for edge in job.unmet if not self.is_met(edge)}

    def _reopen(self, job, *, is_manual):
        if is_manual or job.may_repeat:
            job.needs_user = None
        if is_manual:
            for descendant in job.list_descendants():
                descendant.may_repeat |= descendant.is_stopped
        job.unmet = set(job.request.job.after)
        job.was_reopened = True
        job.was_claimed_since_reopening = False
        job.may_repeat = job.is_owed_retry = job.is_suspended = job.awaits_signal = False
        job.failures = job.backoff_until = 0
