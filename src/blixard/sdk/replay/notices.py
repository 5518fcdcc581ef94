"""The errors and warnings that explain a replay to the user."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from blixard.domain.artifact import OUTPUT_VARIABLE
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.job_io.workflow_call import EntryKind
from blixard.domain.rules.batch import is_batch_id, parent_batch_id
from blixard.errors import StepChanged
from blixard.job.advice import NonRetryable, attach_hint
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
        attach_hint(
            error,
            "a retry keeps the failures that the workflow has handled, unless it raises `from` their errors; to run "
            f"those jobs again: `blixard retry {attempt.job.id} {flags}`{others}",
        )


def warn_waived(journal: Journal) -> None:
    if calls := list(dict.fromkeys(command.call + command.line for command in journal.waived.values())):
        warn(
            f"the retry repeats failed work, although the workflow had gone on to call {', '.join(calls[:MAX_NAMES])}; "
            "if a child undoes earlier work, give it cleanup=True to prevent such retries"
        )


def warn_discarded(journal: Journal) -> None:
    """Warn about the output files that a suspension is about to discard, once per file."""
    if output := os.environ.get(OUTPUT_VARIABLE):
        files = (Path(directory, name) for directory, _, names in os.walk(output) for name in names)
        names = {bytes(file.relative_to(output)) for file in itertools.islice(files, MAX_NAMES)} - journal.discarded
        if names:
            journal.append(EntryKind.DISCARDED, value=names)
            warn(_describe_discarded(names))


def warn_missing(attempt: Attempt, journal: Journal) -> None:
    """Store that warning in the last attempt, for the files that the code has not written again."""
    output = os.environ.get(OUTPUT_VARIABLE, "")
    if names := {name for name in journal.discarded if not Path(output, os.fsdecode(name)).exists()}:
        attempt.reporter.warn(WarningTopic.CHECKPOINT_ORDER, _describe_discarded(names))


def _describe_discarded(names: set[bytes]) -> str:
    files = ", ".join(repr(f"out/{os.fsdecode(name)}") for name in sorted(names)[:MAX_NAMES])
    return f"a wait of the workflow discarded {files}; write output files in a child, or after the last wait"
