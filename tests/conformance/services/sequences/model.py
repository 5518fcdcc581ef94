"""The order of each sequence, as it follows from the requests and from the states that were observed."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter

from tests.conformance.services.life_cycle.ledger import FINISHED
from tests.conformance.services.life_cycle.rules import require

IN_TURN = "A job starts only when the earlier ones of its key have finished"
RELEASED = "The next job starts, however the previous one has ended"
REFUSED = "Exactly the requests that could never run are refused"
NO_CYCLE = "No retry makes a job wait for itself"
MOVING = "Jobs stop for good only if they were submitted to wait for each other"
VISIBLE = "Listings and explanations show the sequence"


@dataclass(eq=False)
class Job:
    namespace: str
    id: str
    key: str | None
    is_workflow: bool = False
    after: tuple = ()
    """The ids of the jobs and maps that it depends on."""
    parent: "Job | None" = None
    children: list = field(default_factory=list)
    state: str = "new"
    finished_at: int | None = None
    error: str | None = None
    unmet: set = field(default_factory=set)
    """The dependencies that have not finished since it was stored or reopened."""
    is_detached: bool = False
    """Whether it was reopened after its parent had ended, so that it does not work for that parent."""

    @property
    def is_finished(self):
        return self.state in FINISHED

    def list_heirs(self):
        """Return the jobs that keep this one's place: itself, or the unfinished children of a finished workflow."""
        if not self.is_finished:
            return [self]
        children = self.children if self.is_workflow else []
        return [heir for child in children if not child.is_detached for heir in child.list_heirs()]

    def list_lineage(self):
        return [self, *(self.parent.list_lineage() if self.parent else [])]


@dataclass(eq=False)
class Place:
    owner: Job | None
    """None once the job has ended."""
    holders: list


def is_contradictory(jobs):
    """Return whether the dependencies within a request contradict the order of its sequences."""
    sorter = TopologicalSorter({job.id: job.after for job in jobs})
    for index, job in enumerate(jobs):
        sorter.add(job.id, *(earlier.id for earlier in jobs[:index] if job.key and earlier.key == job.key))
    try:
        sorter.prepare()
    except CycleError:
        return True
    return False


class Model:
    def __init__(self):
        self.jobs = {}
        """The stored jobs by namespace and id, oldest first."""
        self.lines = defaultdict(list)
        """The places of each namespace and key, in order."""
        self.maps = {}
        """The ids of the jobs of each map, by namespace and id."""
        self.incomplete = set()
        """The maps of which a page may still be missing."""
        self.seen = Counter()
        """How often the situations occurred that a history is meant to reach."""

    def list_jobs(self, *states):
        return [job for job in self.jobs.values() if not states or job.state in states]

    def list_unfinished(self):
        return [job for job in self.jobs.values() if not job.is_finished]

    def list_ahead(self, job):
        line = self.lines[job.namespace, job.key]
        return line[: [place.owner for place in line].index(job)] if job.key else []

    def observe(self, rows, requested):
        """Apply an operation and return the jobs that it changed.

        ``rows`` maps each stored job to its state, end and error type. ``requested`` are the jobs that the operation
        may have stored, in their order in the request.
        """
        for name in self.jobs.keys() - rows.keys():
            deleted = self.jobs.pop(name)
            require(deleted.is_finished, IN_TURN, f"{deleted.id} was deleted while it was {deleted.state}")
        for job in requested:
            name = (job.namespace, job.id)
            if name in rows and name not in self.jobs:
                self.jobs[name] = job
                if job.parent is not None:
                    job.parent.children.append(job)
        assert rows.keys() == self.jobs.keys()
        changed = [job for name, job in self.jobs.items() if rows[name][:2] != (job.state, job.finished_at)]
        opened = [job for job in changed if job.state == "new" or job.is_finished]
        revived = [job for job in opened if job.error == "ParentCancelled"]
        reopened = [job for job in opened if job.is_finished]
        for job in opened:
            self._open(job)
        for job in changed:
            job.state, job.finished_at, job.error = rows[job.namespace, job.id]
            require(job.error != "ParentEnded" or job.after, RELEASED, f"{job.id} was cancelled without a dependency")
        self._pass_on_places()
        for job in revived:
            self._check_descendant(job, opened)
        for job in self.list_unfinished():
            job.unmet = {other for other in job.unmet if not self._has_finished(job.namespace, other)}
        for job in reopened:
            require(not self.waits_for_itself(job, is_certain=True), NO_CYCLE, f"{job.id} was reopened in a cycle")
        return changed

    def _check_descendant(self, job, opened):
        """Check that a job was not reopened together with a workflow further up that waits for its turn."""
        for above in job.list_lineage()[2:]:
            if above in opened and above.is_workflow and not above.is_finished and not job.parent.is_workflow:
                require(not self.list_ahead(above), IN_TURN, f"{job.id} was reopened before the turn of {above.id}")

    def _open(self, job):
        """Put a new or reopened job at the end of its sequence."""
        self.seen["reopened"] += bool(job.key and job.is_finished)
        job.unmet = set(job.after)
        job.is_detached = job.is_finished and job.parent is not None and job.parent.is_finished
        for child in job.children:
            child.is_detached &= child.is_finished
        if job.key:
            self.lines[job.namespace, job.key].append(Place(job, [job]))

    def _pass_on_places(self):
        for line in self.lines.values():
            for place in line:
                place.holders = [heir for holder in place.holders for heir in holder.list_heirs()]
                if place.owner is not None and place.owner.is_finished:
                    place.owner = None
                    self.seen["inherited"] += bool(place.holders)
            line[:] = [place for place in line if place.holders]

    def _has_finished(self, namespace, job_id):
        members = self._list_members(namespace, job_id)
        return (namespace, job_id) not in self.incomplete and all(job.is_finished for job in members)

    def _list_members(self, namespace, job_id):
        """Return the stored jobs of a map, or a stored job itself."""
        names = [(namespace, each) for each in self.maps.get((namespace, job_id), [job_id])]
        return [self.jobs[name] for name in names if name in self.jobs]

    def waits_for_itself(self, job, *, is_certain, is_retried=False):
        """Return whether a job is in a cycle of sequences, dependencies and workflows, or would be if ``is_retried``.

        After a crash, a dependency that has ended may still count, and wait for its retry. ``is_certain`` ignores that.
        """
        if job.is_finished and not is_retried:
            return False
        reached = set()
        frontier = [job]
        while frontier:
            waiter = frontier.pop()
            ahead = self.lines[job.namespace, job.key] if waiter.is_finished else self.list_ahead(waiter)
            awaited = [holder for place in ahead for holder in place.holders]
            awaited += waiter.children if waiter.is_workflow else []
            for other in waiter.unmet if is_certain else waiter.after:
                awaited += self._list_members(waiter.namespace, other)
            new = {each for each in awaited if each is job or not each.is_finished} - reached
            reached |= new
            frontier += new
        return job in reached

    def list_deadlocked(self):
        """Return the blocked jobs that wait for themselves, at a time when no job can run."""
        jobs = [job for job in self.list_jobs("blocked") if self.waits_for_itself(job, is_certain=False)]
        require(jobs, MOVING, f"{[job.id for job in self.list_unfinished()]} have stopped without a cycle")
        return jobs

    def check_safety(self):
        """Check that only the first job of each key can be claimed, or is running."""
        for job in self.list_jobs("pending", "claimed", "in_progress"):
            ahead = [holder.id for place in self.list_ahead(job) for holder in place.holders]
            require(not ahead, IN_TURN, f"{job.id} is {job.state}, but {ahead} are ahead of it")
            require(not job.unmet, IN_TURN, f"{job.id} is {job.state} before its dependencies {job.unmet}")

    def check_liveness(self):
        """Check that every blocked job has a reason, at a time when nothing is left to resolve."""
        for job in self.list_jobs("blocked"):
            has_dependency = not all(self._has_finished(job.namespace, other) for other in job.after)
            require(has_dependency or self.list_ahead(job), RELEASED, f"{job.id} is blocked by nothing")

    def check_why(self, job, why):
        """Check the explanation of a blocked job."""
        ahead = self.list_ahead(job)
        texts = [reason.text for reason in why.reasons if reason.code == "waits_for_sequence"]
        require(len(texts) == bool(ahead), VISIBLE, f"{job.id} has {len(ahead)} jobs ahead, but why says {texts}")
        if not ahead:
            return
        self.seen["explained"] += 1
        words = texts[0].replace(",", " ").split()
        names_head = any(holder.id in words for holder in ahead[0].holders)
        # The same children can keep several places of a workflow that has ended more than once.
        counts = range(max(1, sum(place.owner is not None for place in ahead)), len(ahead) + 1)
        has_count = any(str(count) in words for count in counts)
        require(names_head and has_count, VISIBLE, f"{job.id} has {len(ahead)} jobs ahead, but why says {texts}")
