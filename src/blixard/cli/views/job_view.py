"""Format a job as a table row or in full."""

from __future__ import annotations

import datetime as dt
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence

from blixard.cli.invocation import Invocation
from blixard.cli.output import format_time, print_table, wrap_text
from blixard.client.results import describe_error
from blixard.domain.dependency import On
from blixard.domain.event import EventType
from blixard.domain.identifiers.short_ids import shorten_id, shorten_ids
from blixard.domain.image import BUILDING_IMAGE
from blixard.domain.job_io.log import to_single_line
from blixard.domain.outcome import EXIT_CODE
from blixard.domain.requirements import WITHOUT_SANDBOX
from blixard.domain.state_machine import LEASED, WAITING, JobState
from blixard.domain.text.quantities import format_duration, format_size, plural
from blixard.domain.text.spec_text import describe_binary, describe_options, is_named_by
from blixard.domain.worker import SessionState
from blixard.errors import BlixardError
from blixard.protocol.jobs import (
    AttemptView,
    BatchView,
    CheckpointView,
    EventView,
    JobDetail,
    JobView,
    ParentView,
    ProgressView,
    StepView,
    WhyView,
)
from blixard.protocol.jobs.recent_history import RecentHistory, collapse_history, select_recent
lazy from blixard.cli.views.tree_view import describe_tree
lazy from blixard.client.async_client import AsyncClient
lazy from blixard.protocol.tree import JobTree

_REQUIRED_OUTCOMES = {On.COMPLETED: "must complete", On.FAILED: "must fail", On.ENDED: "must finish"}
_PAST = {JobState.COMPLETED: "has completed", JobState.FAILED: "has failed", JobState.CANCELLED: "was cancelled"}
COLUMNS = ("ID", "STATE", "NAME", "AGE", "DURATION", "ATTEMPT", "EXIT", "QUEUE")


TERMINAL_COLUMNS = ("ID", "STATE", "SINCE", "NAME", "ERROR", "PROGRESS", "DURATION", "ATTEMPT", "EXIT", "QUEUE")
WIDE_TERMINAL = 120
"""Minimum terminal width for showing every column."""
MATCH_CONTEXT = 12
MAX_FULL_ID_LENGTH = 40
"""Longest id shown in full on a wide terminal. Scheduled jobs have longer ids, which would crowd out the errors."""


def print_jobs(jobs: Sequence[JobView], *, contains: str | None = None) -> None:
    """Print a table of jobs. A terminal gets the most useful columns first: id, state, age, name and error.

    ``contains`` is the text of a search, whose results also show their calls in a pipe.
    """
    now = dt.datetime.now(dt.UTC)
    if not sys.stdout.isatty():
        columns, cells = _plain_table(jobs, now)
        if contains is not None:
            columns = (*columns, "CALL")
            cells = [(*row, job.display_call or "-") for row, job in zip(cells, jobs, strict=True)]
        print_table(columns, cells)
        return
    is_wide = shutil.get_terminal_size().columns >= WIDE_TERMINAL
    empty = set() if any(job.error for job in jobs) else {"ERROR"}
    empty |= set() if any(map(_describe_progress, jobs)) else {"PROGRESS"}
    shown = [name for name in TERMINAL_COLUMNS if name not in empty][: None if is_wide else 5]
    rows = [_terminal_row(job, now, is_wide=is_wide) for job in jobs]
    if contains is not None:
        rows = [row | {"NAME": _skip_to_match(row["NAME"], contains)} for row in rows]
    if "PROGRESS" not in shown and any(job.waits_for for job in jobs):  # Errors and wait reasons share the last column.
        shown[-1] = "DETAILS"
    print_table(shown, [[row[name] for name in shown] for row in rows], state="STATE")


def _skip_to_match(title: str, text: str) -> str:
    """Omit the arguments that would push a match out of its column."""
    name, separator, arguments = title.partition("(" if "(" in title else " ")
    start = arguments.find(text) - MATCH_CONTEXT
    return f"{name}{separator}…{arguments[start:]}" if start > 1 else title


def _terminal_row(job: JobView, now: dt.datetime, *, is_wide: bool) -> dict[str, str]:
    row = dict(zip(COLUMNS, job_row(job, now), strict=True))
    return row | {
        "ID": job.id if is_wide and len(job.id) <= MAX_FULL_ID_LENGTH else shorten_id(job.id),
        "NAME": job_title(job),
        "SINCE": format_age((now - state_changed_at(job)).total_seconds()),
        "ERROR": _format_error(job),
        "PROGRESS": _describe_progress(job) or "-",
        "DETAILS": job.waits_for.describe() if job.waits_for else _format_error(job),
    }


def _format_error(job: JobView) -> str:
    if job.error is None:
        return "-"
    return f"exit code {job.exit_code}" if job.error.type == EXIT_CODE else to_single_line(describe_error(job.error))


def job_title(job: JobView) -> str:
    """Return a job's display title: its call, prefixed with its name unless the call already contains it."""
    if not job.display_call:
        return job.name
    return job.display_call if is_named_by(job.name, job.display_call) else f"{job.name}: {job.display_call}"


def state_changed_at(job: JobView) -> dt.datetime:
    """Return when the job finished, started or was submitted, depending on its state."""
    return job.finished_at or (job.started_at if job.state in LEASED else None) or job.created_at


def _plain_table(jobs: Sequence[JobView], now: dt.datetime) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the headers and rows for piped output. The progress column appears only if a job reports progress."""
    if not any(map(_describe_progress, jobs)):
        return COLUMNS, [job_row(job, now) for job in jobs]
    rows = [(*job_row(job, now), _describe_progress(job) or "-") for job in jobs]
    return (*COLUMNS, "PROGRESS"), rows


def _describe_checkpoint(checkpoint: CheckpointView) -> str:
    saved = f", saved {format_time(checkpoint.saved_at)}" if checkpoint.saved_at else ""
    return f"{format_size(checkpoint.size)} in {plural(checkpoint.files, 'file')}{saved}"


def _describe_progress(job: JobView) -> str:
    return job.waits_for.describe() if job.waits_for else format_progress(job.progress) if job.progress else ""


def format_progress(progress: ProgressView) -> str:
    """Format progress, for example as ``3/10 (30%) third page``."""
    text = "" if progress.note.startswith(BUILDING_IMAGE) else f"{progress.done:.10g}"
    if progress.total is not None:
        text += f"/{progress.total:.10g}"
        text += f" ({progress.done / progress.total:.0%})" if progress.total else ""
    note = " ".join(progress.note.split())
    return f"{text} {note}".strip()


def job_row(job: JobView, now: dt.datetime) -> tuple[str, ...]:
    return (
        job.id,
        format_state(job.state),
        job.name,
        format_age((now - job.created_at).total_seconds()),
        format_duration(job.duration),
        str(job.attempt),
        "-" if job.exit_code is None else str(job.exit_code),
        job.queue,
    )


def format_state(state: JobState) -> str:
    """Return a state's display label on a terminal, and otherwise its stable name for scripts."""
    return state.word if sys.stdout.isatty() else str(state)


def format_age(seconds: float) -> str:
    """Format an approximate age, such as 5s, 12m, 3h or 4d."""
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= size:
            return f"{int(seconds // size)}{unit}"
    return f"{max(0, int(seconds))}s"


def describe_job(
    job: JobDetail, events: Sequence[EventView], tree: JobTree, published: Sequence[str], *, show_all: bool
) -> str:
    """Return the output of `blixard job ID`. Long lists are collapsed unless ``show_all`` is true."""
    lines = format_fields(_iter_fields(job, tree.parent)) + describe_tree(tree)
    if job.error is not None:
        details = (job.error.traceback or describe_error(job.error)).rstrip()
        lines += ["", details]
        if job.error.hint and not details.endswith(f"hint: {job.error.hint}"):
            lines.append(wrap_text(sys.stdout, job.error.hint, indent="hint: "))
    for warning in job.warnings:
        lines += ["", f"warning: {warning}"]
    if job.not_kept is not None:
        lines += ["", job.not_kept.describe()]
    lines += published
    if job.after:
        lines += ["", "after", *(f"  {_describe_parent(parent)}" for parent in job.after)]
    history = RecentHistory(attempts=job.attempts, steps=job.steps) if show_all else collapse_history(job)
    recent = events if show_all else select_recent(events, lambda event: event.type is EventType.REOPENED)
    more_events = "earlier events" if len(recent) < len(events) else ""
    lines += _format_section("steps", [f"  {_describe_step(step)}" for step in history.steps], history.more_steps)
    lines += _format_section("attempts", [_describe_attempt(each) for each in history.attempts], history.more_attempts)
    lines += _format_section("events", [_describe_event(event) for event in recent], more_events)
    return "\n".join(lines)


def _format_section(title: str, rows: list[str], hidden: str) -> list[str]:
    """Return the rows below their title. ``hidden`` describes the rows that were left out."""
    summary = [f"  … {hidden}; --all lists them"] if hidden else []
    return ["", title, *summary, *rows] if rows else []


def describe_batch(batch: BatchView) -> str:
    """Return the output of `blixard job ID` for a map."""
    ended = sum(count for state, count in batch.counts.items() if state.is_terminal)
    fields = [
        ("id", batch.id),
        ("name", batch.name),
        ("state", "all finished" if batch.done else f"{ended:,} of {batch.total:,} finished"),
        (
            "jobs",
            ", ".join(f"{count:,} {format_state(state)}" for state, count in sorted(batch.counts.items()))
            or "none yet",
        ),
        ("created", format_time(batch.created_at)),
    ]
    if batch.counts.get(JobState.CANCELLED):
        fields.append(("to continue", f"blixard retry --batch {batch.id} --state cancelled"))
    return "\n".join(format_fields(fields))


def format_fields(fields: Iterable[tuple[str, str]]) -> list[str]:
    """Format each name and value as a line, wrapped on a terminal. Empty values are skipped."""
    return [wrap_text(sys.stdout, value, indent=f"{name:<12} ") for name, value in fields if value]


def _iter_fields(job: JobDetail, parent: str | None) -> Iterator[tuple[str, str]]:
    yield "id", job.id
    yield "name", job.name
    yield "call", job.display_call
    age = format_age((dt.datetime.now(dt.UTC) - state_changed_at(job)).total_seconds())
    when = (
        f"{age} ago" if job.state.is_terminal else f"for {age}{' (cancel requested)' if job.cancel_requested else ''}"
    )
    yield "state", f"{format_state(job.state)} {when}{f', {job.waits_for.describe()}' if job.waits_for else ''}"
    yield "error", to_single_line(describe_error(job.error)) if job.error else ""
    yield "runs", f"{job.runtime}, isolation {job.isolation}"
    if not job.display_call or "…" in job.display_call:
        yield "arguments", _describe_value(job, bytes(job.arguments), job.arguments_blob)
    yield "queue", f"{job.queue}, priority {job.priority}"
    yield "sequence", job.sequence or ""
    yield "tags", ", ".join(job.tags)
    yield "headers", ", ".join(f"{name}={_truncate(value)}" for name, value in job.headers.items())
    yield from describe_options(job.spec)
    lost = f", {job.lost} lost due to worker failure" if job.lost else ""
    yield "tries", f"{job.failures} failed of {job.spec.retry.retries + 1}{lost}" if job.attempt else ""
    yield "checkpoint", _describe_checkpoint(job.checkpoint) if job.checkpoint else ""
    yield "parent", parent or ""
    yield "schedule", job.schedule or ""
    yield "batch", f"{job.batch}, number {job.batch_index}" if job.batch else ""
    yield "created", format_time(job.created_at)
    yield "submitted by", job.actor or ""
    yield "due", format_time(job.run_at) if job.run_at > job.created_at and not job.waits_for else ""
    yield "started", format_time(job.started_at) if job.started_at else ""
    took = "" if job.duration is None else f", after {format_duration(job.duration)}"
    yield "finished", f"{format_time(job.finished_at)}{took}" if job.finished_at else ""
    yield "progress", f"{format_progress(job.progress)}, at {format_time(job.progress.at)}" if job.progress else ""
    yield "worker", job.worker or ""
    yield "exit code", "" if job.exit_code is None else str(job.exit_code)
    yield "result", _describe_value(job, bytes(job.result or b""), job.result_blob)


def _describe_value(job: JobDetail, value: bytes, blob: str | None) -> str:
    """Describe a job's arguments or result, which are stored either inline or as a blob."""
    if blob:
        return f"blob {blob}"
    return describe_binary(job.spec.payload, value) or _truncate(value.decode())


def _truncate(text: str, limit: int = 2_000) -> str:
    return text if len(text) <= limit else f"{text[:limit]}… ({len(text):,} characters; --json shows all)"


def _describe_attempt(attempt: AttemptView) -> str:
    outcome = str(attempt.outcome) if attempt.outcome else "running"
    error = f": {describe_error(attempt.error)}" if attempt.error else ""
    text = f"{attempt.attempt}  {format_time(attempt.claimed_at)}  {outcome} on {attempt.worker}{error}"
    return wrap_text(sys.stdout, text, indent="  ")


def _describe_step(step: StepView) -> str:
    if step.ended_at is not None:
        took = format_duration((step.ended_at - step.started_at).total_seconds())
        end = f"{took}, in attempt {step.attempt}"
    else:
        end = "waiting" if step.wake_at is None else f"waiting until {format_time(step.wake_at)}"
    return f"{step.position + 1}  {format_time(step.started_at)}  {step.kind} {step.name}  {end}"


def _describe_parent(parent: ParentView) -> str:
    now = f"is {parent.state}" if parent.settled is None else _PAST[parent.settled]
    return f"{parent.job}: {_REQUIRED_OUTCOMES[parent.on]}, {now}"


def _describe_event(event: EventView) -> str:
    worker = f" on {event.worker}" if event.worker else ""
    source = f" (attempt {event.attempt}{worker})" if event.attempt else ""
    return f"  {format_time(event.at)}  {event.type}{source}"


def describe_why(view: WhyView) -> str:
    """Return a sentence that explains the job's state, with shortened ids on a terminal."""
    text = (
        f"{view.id} is {view.state}: {view.summary}"
        if view.state in WAITING
        else f"{view.id} {view.summary.removeprefix('it ')}"
    )
    return shorten_ids(text) if sys.stdout.isatty() else text


def no_worker_hint(invocation: Invocation) -> str:
    """Return the hint shown when no worker is online, worded to allow for a worker that is still starting."""
    where = " --server URL" if invocation.is_remote else ""
    return f"no worker is online yet; start one with `blixard worker{where}`"


async def describe_next_step(client: AsyncClient, invocation: Invocation, job_id: str) -> str:
    """Describe what a submitted job is waiting for or what will run it.

    Errors are described rather than raised, because the job is already stored.
    """
    try:
        return await _find_next_step(client, invocation, job_id)
    except BlixardError as error:
        return f"{job_id} is stored, but its worker could not be determined: {error}"


async def _find_next_step(client: AsyncClient, invocation: Invocation, job_id: str) -> str:
    online = [worker for worker in await client.workers() if worker.state is SessionState.ONLINE]
    found = await client.why(job_id)
    if found.state.is_terminal:
        return f"{found.state}; `blixard job {job_id}` shows its outcome"
    if any(worker.offer.submitter is None or found.state.is_leased for worker in online):
        if found.reasons and WITHOUT_SANDBOX in found.reasons[0].unblock:
            return f"{found.state}: {found.summary}; {found.reasons[0].unblock}"
        # A killed server's worker counts as online until its lease expires.
        if all(reason.code != "not_waited_for" for reason in found.reasons):
            return found.summary if found.state.is_leased else f"{found.state}: {found.summary}"
    if reason := next((reason for reason in found.reasons if reason.code == "no_app_worker"), None):
        return f"{found.state}: {reason.text}; {reason.unblock}"
    if invocation.is_served:
        if any(reason.code == "worker_starts" for reason in found.reasons):
            return f"{found.state}: {found.summary}"
        return f"{found.state}; {no_worker_hint(invocation)}"
    return f"{found.state}; no server is running: `blixard serve` or `blixard wait {job_id}` will run it"
