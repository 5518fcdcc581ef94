"""The errors and warnings that explain a replay to the user."""

from __future__ import annotations

from collections.abc import Sequence

from blixard.domain.rules.batch import is_batch_id, parent_batch_id
from blixard.errors import StepChanged
from blixard.job.advice import NonRetryable, add_hint, stop_retries
from blixard.job.calls import warn
from blixard.protocol.jobs import JobDetail
from blixard.sdk.replay.attempt import Attempt
from blixard.sdk.replay.journal import Journal, JournalCommand

MAX_NAMES = 10


def describe_child(job_id: str, detail: JobDetail) -> str:
    """Describe the call of a child or map. For a map, ``detail`` is its first job."""
    call = detail.display_call or detail.name
    return f"a map that starts with {call}" if is_batch_id(job_id) else call


def divergence_error(attempt: Attempt, key: str, command: JournalCommand, action: str) -> StepChanged:
    """Return the error for an attempt that does ``action`` before it has repeated a command."""
    call = describe_child(key, attempt.fetch_detail(key)) if key in attempt.known else command.call
    locks = "A wait runs no `finally` block, so acquire locks in a step too. " if action.startswith("raises") else ""
    return StepChanged(
        f"the workflow called {call}{command.line} in an earlier attempt, but now {action} instead",
        hint="a workflow restarts after each wait and must repeat its calls; read files, times and random values in "
        f"current_job().step(...) or in a child, and use sorted() on sets. {locks}To accept the change, run "
        f"`blixard retry --new-code {attempt.job.id}`",
    )


def cleaned_up_error(attempt: Attempt, call: str) -> NonRetryable:
    return NonRetryable(
        f"the workflow cannot be retried, because {call} has cleaned up after its failure; start a new run with "
        f"`blixard rerun {attempt.job.id}`"
    )


def suggest_reopening(attempt: Attempt, journal: Journal, error: BaseException) -> None:
    """Give the error that ends a run a hint that lists the failed children that a plain retry would keep."""
    subjects = dict.fromkeys(parent_batch_id(subject) or subject for subject in journal.list_permanent())
    if ids := [job_id for job_id in subjects if job_id in attempt.asked]:
        flags = " ".join(f"--reopen {job_id}" for job_id in ids[:MAX_NAMES])
        others = f"; `blixard jobs --parent {attempt.job.id} --state failed` lists more" if ids[MAX_NAMES:] else ""
        add_hint(
            error,
            "a retry keeps the failures that the workflow has handled, unless it raises `from` their errors; to run "
            f"those jobs again: `blixard retry {attempt.job.id} {flags}`{others}",
        )


def stop_after_children(attempt: Attempt, commands: Sequence[JournalCommand], error: BaseException) -> None:
    """Skip the automatic retries of a run whose failure was followed by children, which may have undone its work."""
    if commands:
        calls = ", ".join(list(dict.fromkeys(command.call + command.line for command in commands))[:MAX_NAMES])
        remedy = (
            f"start a new run with `blixard rerun {attempt.job.id}`"
            if any(command.cleanup for command in commands)
            else f"unless that has undone earlier work, run `blixard retry {attempt.job.id}`; to keep automatic "
            "retries, send alerts in a step"
        )
        stop_retries(error)
        add_hint(error, f"the workflow is not retried automatically, because {calls} followed the failure; {remedy}")


def warn_waived(journal: Journal) -> None:
    if calls := list(dict.fromkeys(command.call + command.line for command in journal.waived.values())):
        warn(
            f"the retry repeats failed work, although the workflow had gone on to call {', '.join(calls[:MAX_NAMES])}; "
            "if a child undoes earlier work, give it cleanup=True to prevent such retries"
        )
