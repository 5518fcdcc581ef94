"""The rules of ``docs/concepts/states.md``, in its order. They know nothing of the schema or the statements."""

from blixard.core.services.automation.schedules import tick_job_id
from blixard.domain.job_limits import WhenOver, parse_rate
from blixard.domain.unique import UniqueScope
from tests.conformance.services.life_cycle.functions import SCHEDULE_OPTIONS, START
from tests.conformance.services.life_cycle.ledger import LEASED

EARLY = "Nothing starts early"
ORDERED = "Sequences keep their order"
REPEATED = "Completed work is not repeated"
STOPPED = "Stopped work stays stopped"
LIMITED = "Limits hold, and spare work in progress"
INCOMPLETE = "Results are complete"
BULK = "Bulk operations follow the same rules"
STUCK = "Nothing is stuck or left behind"
APART = "Namespaces are separate"


class BrokenRuleError(AssertionError):
    def __init__(self, rule, text):
        super().__init__(f"{rule}: {text}")
        self.rule = rule


def require(condition, rule, text):
    if not condition:
        raise BrokenRuleError(rule, text)


def check_claim(ledger, job, claimed, now):
    """Check a job that a worker has just received."""
    require(now >= job.due_at, EARLY, f"{job.id} was claimed {(job.due_at - now) / 1e6:.0f} s before its time")
    require(now >= job.backoff_until, EARLY, f"{job.id} was claimed during its retry delay")
    require(not job.unmet, EARLY, f"{job.id} was claimed before its dependencies")
    require(job.needs_user is None, STOPPED, f"{job.id} runs again, although {job.needs_user}")
    require(job.spec.queue not in ledger.paused, LIMITED, f"{job.id} was claimed in a paused queue")
    require(job.spec.name not in ledger.paused_functions, LIMITED, f"{job.id} was claimed, but its function is paused")
    _check_capacity(ledger, job)
    _check_overlap(ledger, job)
    _check_sequence(ledger, job)
    _check_inputs(ledger, job, claimed)


# Nothing starts early.


def check_wake(job, position, now):
    """Check a sleep or a timeout that has ended."""
    require(now >= job.wake_at[position], EARLY, f"the pause at position {position} of {job.id} ended early")


# Sequences keep their order.


def _check_sequence(ledger, job):
    """Check that no other job of the sequence is under way, or was opened earlier. ``../sequences`` checks the rest."""
    key = job.request.job.sequence
    others = [other for other in ledger.list_unfinished() if other is not job and other.request.job.sequence == key]
    for other in others if key else ():
        is_earlier = not other.was_reopened and other.created_at < job.created_at
        require(other.state == "blocked" and not is_earlier, ORDERED, f"{job.id} was claimed before {other.id}")


# Completed work is not repeated.


def check_changes(ledger, changes):
    """Check the jobs that any operation has changed."""
    for change in changes:
        require(change.before.state != "completed", REPEATED, f"{change.job.id} changed after it had completed")
        if change.is_stop:
            _check_displacement(ledger, change.job, [*ledger.list_unfinished(), *(job for job, _ in changes)])


def check_resubmission(ledger, old, parent):
    """Check that the id of a deleted job may be stored again."""
    if parent is not None:
        is_needed = old in parent.children
    elif old.was_erased:
        is_needed = False
    elif old.request.batch is not None:
        is_needed = any(job.is_stored and job.state != "completed" for job in ledger.list_members(old.request.batch))
    else:
        is_needed = True
    if is_needed:
        require(old.state != "completed", REPEATED, f"{old.id} had completed, but was deleted and submitted again")
    if is_needed and parent is not None and not old.may_repeat:
        require(old.needs_user is None, STOPPED, f"{old.id} was deleted and submitted again, but {old.needs_user}")


def check_step(job, position):
    """Check a step whose code is about to run."""
    require(position not in job.steps, REPEATED, f"step {position} of {job.id} runs again")


def check_history(job, history):
    require(history == job.history, REPEATED, f"{job.id} runs history {history} in place of {job.history}")


def check_late_report(job, changes):
    require(not changes, REPEATED, f"the outcome of {job.id} was accepted after its lease had expired")


def check_deletion(job, retention, now):
    require(job.is_finished, REPEATED, f"{job.id} was deleted while it was {job.state}")
    seconds = retention.completed_retention if job.state == "completed" else retention.failed_retention
    require(now - job.status.finished_at >= seconds * 1e6, REPEATED, f"{job.id} was deleted within its retention")


# Stopped work stays stopped, but errors and timeouts are retried.


def check_retry(job):
    """Check a job whose attempt has failed in a way that its policy retries."""
    is_displaced = job.status.error == "OverLimit"
    require(job.state == "pending" or is_displaced, STOPPED, f"{job.id} has retries left, but is {job.state}")


def check_child_failure(child):
    """Check a child whose failure ends its workflow's attempt."""
    require(not child.is_owed_retry, STOPPED, f"the automatic retry of its workflow did not repeat {child.id}")


# Limits hold, and spare work in progress.


def _is_in_progress(job):
    return job.state in LEASED or job.is_suspended or bool(job.steps or job.children)


def _check_displacement(ledger, job, active):
    """Check a job that has just been stopped. The ``active`` jobs were unfinished during the same operation."""
    policies = {rule.when_over for _, rule in ledger.list_limits(job)}
    is_dropped = job.status.error == "OverLimit" and WhenOver.CANCEL_OLDEST not in policies
    if is_dropped or job.status.error == "Replaced":
        require(not _is_in_progress(job), LIMITED, f"{job.id} was in progress, but is {job.status.error}")
    if is_dropped:
        require(not job.request.is_inherited, LIMITED, f"{job.id} was dropped by a limit that it only inherited")
    elif job.status.error == "OverLimit" and _is_in_progress(job):
        keys = {key for key, _ in ledger.list_limits(job)}
        rivals = [other for other in active if other is not job and keys & dict(ledger.list_limits(other)).keys()]
        require(not all(other.request.is_inherited for other in rivals), LIMITED, f"children displaced {job.id}")


def _holds_place(job):
    """A top-level workflow counts against its limits while it has unfinished children."""
    return job.spec.workflow and job.parent is None and any(not child.is_finished for child in job.children)


def _check_capacity(ledger, job):
    leased = sum(other.state in LEASED for other in ledger.jobs.values())
    require(not 0 < ledger.max_running < leased, LIMITED, f"{job.id} exceeds the quota")
    is_exempt = job.parent is not None or job.was_claimed
    for key, rule in ledger.list_limits(job):
        competitors = ledger.list_competitors(key)
        used = sum(
            other.state in LEASED or (not is_exempt and other.is_suspended and _holds_place(other))
            for other in competitors
        )
        require(rule.concurrency is None or used <= rule.concurrency, LIMITED, f"{job.id} exceeds {key}")


def _get_series(job):
    """Return whether a job is a backfilled or a regular tick, or None. The two may overlap, as may manual runs."""
    if not job.id.startswith("sch_") or ".run_" in job.id:
        return None
    return "backfill" if job.id <= tick_job_id(job.id.partition(".")[0], int(START.timestamp() * 1e6)) else "regular"


def _check_overlap(ledger, job):
    if ledger.forbids_overlap and (series := _get_series(job)):
        active = [other for other in ledger.list_unfinished() if other.state in LEASED or other.is_suspended]
        rivals = [other.id for other in active if other is not job and _get_series(other) == series]
        require(not rivals, LIMITED, f"{job.id} overlaps with {rivals}")


def check_rate(ledger, job, claimed_at):
    """Check and record the start of a job's first attempt. Every drawn rate has a burst of one."""
    for key, rule in ledger.list_limits(job):
        if rule.rate is not None:
            _, period = parse_rate(rule.rate)
            previous = ledger.last_starts.get(key)
            require(previous is None or claimed_at - previous >= period, LIMITED, f"{job.id} exceeds the rate of {key}")
            ledger.last_starts[key] = claimed_at


def _holds_key(job, now):
    unique = job.request.job.unique
    if unique is None or job.was_erased or job.state in {"failed", "cancelled"}:
        return False
    if unique.scope is UniqueScope.TIME:
        return now < job.created_at + unique.seconds * 1e6
    return not job.is_finished and not (unique.scope is UniqueScope.PENDING and job.was_claimed_since_reopening)


def check_unique_key(ledger, now):
    """Check that a retry has left the unique key with at most one job."""
    holders = [job.id for job in ledger.jobs.values() if _holds_key(job, now)]
    require(len(holders) < 2, LIMITED, f"{holders} hold the same unique key")


def check_admission(ledger, job, blocked, now):
    """Check a job that a user has just submitted. The ``blocked`` jobs did not compete with it."""
    others = [other for other in ledger.jobs.values() if other is not job]
    if _holds_key(job, now):
        holders = [other.id for other in others if _holds_key(other, now)]
        require(not holders, LIMITED, f"{job.id} was accepted, although {holders} hold its unique key")
    for key, rule in ledger.list_limits(job):
        if rule.when_over is WhenOver.CANCEL_OLDEST and not job.is_stopped:
            started = [other for other in ledger.list_competitors(key) if other.was_claimed and other not in blocked]
            rivals = [other.id for other in started if other.parent is None and not other.is_stopped]
            require(len(rivals) < rule.concurrency, LIMITED, f"{key} cancels the oldest, but has kept {rivals}")


# Results are complete.


def _check_inputs(ledger, job, claimed):
    if claimed.problem:
        removed = [source.id for source in job.inputs if not source.is_stored and not source.was_erased]
        require(not removed, REPEATED, f"{job.id} needs the results of {removed}, which were deleted")
        return
    sources = job.request.job.results if job.history == 0 else ()  # A continuation replaces the arguments.
    expected = [member.id for item in sources for member in ledger.list_members(item.job)]
    received = [bytes(item.value or b"").decode().strip('"') for item in claimed.results]
    require(received == expected, INCOMPLETE, f"{job.id} received the results {received}")


def check_batch_results(ledger, batch, results):
    """Check the results of a batch that were read to their end without an error.

    The listing may lack a job whose event has expired. Clients then read that job by its id.
    """
    readable = {result.id for result in results} | {job.id for job in ledger.list_stored()}
    missing = set(ledger.batches[batch]) - readable
    require(not missing, INCOMPLETE, f"the results of {batch} end without {sorted(missing)}")


# Bulk operations follow the same rules.


def check_listing(matched, listed):
    """``listed`` are the jobs that the server selects with a filter, in a listing as in a bulk operation."""
    wrong = {job.id for job in matched} ^ {job.id for job in listed}
    require(not wrong, BULK, f"the filter wrongly selects or omits {sorted(wrong)}")


def check_selection(matched, reply):
    require(sum(reply.matched.values()) <= len(matched), BULK, f"more jobs were selected than match: {reply}")


def check_bulk_cancel(matched, changes, *, is_named):
    """``is_named`` is true if the filter names the parent or the batch of the jobs."""
    stopped = {change.job for change in changes if change.is_stop}
    for job in matched:
        if job.spec.cleanup and job.parent is not None and not is_named:
            is_spared = job not in stopped or job.status.error == "ParentEnded"
            require(is_spared, BULK, f"a filter cancelled the cleanup job {job.id}")
        else:
            require(job.is_stopped, BULK, f"{job.id} matches the filter, but was not cancelled")


def check_bulk_retry(ledger, matched, changes, reply):
    """Every matching job is reopened, unless a dependency still excludes it, or another job has its unique key."""
    reopened = {change.job for change in changes if change.is_reopening}
    matched = [job for job in matched if not (job.request.job.unique and "unique_key" in reply.skipped)]
    for job in matched:
        edges = job.request.job.after
        is_excluded = any(ledger.get_outcome(edge.job) is not None and not ledger.is_met(edge) for edge in edges)
        require(job in reopened or is_excluded, BULK, f"{job.id} matches the filter, but was not retried")


def check_skipped(replaced, changes, reply):
    revived = [change.job.id for change in changes if change.job in replaced]
    require(not revived, BULK, f"a filter retried the replaced jobs {revived}")
    require(reply.skipped.get("replaced", 0) == len(replaced), BULK, f"the reply is wrong: {reply}")


def check_spread(starts, now, end):
    """``starts`` has the new times of the retried jobs. Those that were due get different times within the period."""
    times = [start for job, start in starts.items() if job.due_at <= now]
    require(all(now < start <= end for start in times), BULK, f"a start is outside the period: {times}")
    require(len(set(times)) == len(times), BULK, f"jobs start together: {times}")


def check_move(ledger, matched, queue, before, changes):
    """Exactly the waiting jobs that match are in another queue. ``before`` maps jobs to their earlier queues."""
    require(not changes, BULK, f"a move changed the states of {[change.job.id for change in changes]}")
    for job in ledger.list_stored():
        expected = queue if job in matched and job.state in {"pending", "blocked"} else before[job]
        require(job.spec.queue == expected, BULK, f"{job.id} is in {job.spec.queue} instead of {expected}")


def _is_needed(ledger, job):
    """Whether an unfinished job depends on it, or a parent that is still stored would submit it again."""
    edges = [edge for other in ledger.list_unfinished() for edge in other.request.job.after]
    parent = job.parent
    return any(job in ledger.list_members(edge.job) for edge in edges) or (
        parent is not None and parent.is_stored and parent.state != "completed" and job in parent.children
    )


def _list_heirs(job, stored):
    """Return a job's stored children, and those of its descendants that were deleted earlier."""
    return [heir for child in job.children for heir in ([child] if child in stored else _list_heirs(child, stored))]


def check_bulk_deletion(ledger, stored, matched, reply, *, children):
    """Only selected jobs that nothing needs are deleted, and every other matching job is reported."""
    deleted = [job for job in stored if not job.is_stored]
    selected = {*matched, *(heir for job in deleted if children for heir in _list_heirs(job, stored))}
    selected.update(job for job in stored if children and job.parent in deleted)  # Also of earlier histories.
    for job in deleted:
        require(job in selected, BULK, f"{job.id} was deleted, but not selected")
        require(job.is_finished and not _is_needed(ledger, job), REPEATED, f"{job.id} was deleted, but is needed")
    kept = [job for job in selected if job.is_stored]
    require((reply.changed, reply.kept) == (len(deleted), len(kept)), BULK, f"the reply is wrong: {reply}")


# Nothing is stuck or left behind.


def check_why(ledger, job, why):
    """Check the explanation of an unfinished job, while healthy workers are idle."""
    codes = {reason.code for reason in why.reasons}
    require(codes, STUCK, f"{job.id} is {job.state} without a reason: {why.summary}")
    if job.is_suspended and job.awaits_signal:
        require("waits_for_signal" in codes, STUCK, f"{job.id} waits for a signal, but why says {codes}")
    if job.state == "pending" and job.spec.queue in ledger.paused and not job.is_suspended:
        require("paused" in codes, STUCK, f"the queue of {job.id} is paused, but why says {codes}")
    if job.state == "pending" and job.spec.name in ledger.paused_functions and not job.is_suspended:
        require("function_paused" in codes, STUCK, f"the function of {job.id} is paused, but why says {codes}")


def check_expired(ledger):
    leased = [job.id for job in ledger.list_unfinished() if job.state in LEASED]
    require(not leased, STUCK, f"the leases of {leased} have not expired")


def check_deadlines(ledger, now):
    """Check the waiting jobs after a maintenance pass."""
    for job in ledger.list_unfinished():
        if job.state in LEASED or job.history:
            continue
        opened_at = max(job.created_at, job.reopened_at)
        if job.spec.total_timeout:
            require(now < opened_at + job.spec.total_timeout * 1e6, STUCK, f"{job.id} outlives its total timeout")
        if job.spec.expires and not job.was_claimed:
            seconds = job.spec.expires + max(SCHEDULE_OPTIONS["jitter"])
            require(now < max(opened_at, job.due_at) + seconds * 1e6, STUCK, f"{job.id} has not expired")


def check_all_finished(ledger):
    unfinished = [job.id for job in ledger.list_unfinished()]
    require(not unfinished, STUCK, f"{unfinished} never finish")


def check_empty(tables):
    require(not tables, STUCK, f"retention leaves rows in {tables}")


# Namespaces are separate.


def check_untouched(before, after):
    require(before == after, APART, f"an operation changed the other namespace's jobs: {before ^ after}")
