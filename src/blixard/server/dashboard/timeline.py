"""A job's timeline, with its attempts and steps, or its children, as bars on a common scale."""

from __future__ import annotations

import datetime as dt
import math
from collections.abc import Sequence

import msgspec

from blixard.protocol.jobs import JobDetail
from blixard.protocol.jobs.recent_history import RecentHistory
from blixard.protocol.tree import TreeNode

STEP = 1.25


class Bar(msgspec.Struct, frozen=True, kw_only=True):
    """A timeline bar. ``left`` and ``width`` are percentages of ``total``, the timeline's seconds."""

    label: str
    kind: str
    detail: str
    left: float
    width: float
    total: float
    started_at: dt.datetime
    ended_at: dt.datetime | None
    note: str = ""


def build_timeline(job: JobDetail, history: RecentHistory, now: dt.datetime) -> list[Bar]:
    """Return a bar for each attempt and step in start order, after one for the initial wait if none is left out."""
    rows: list[tuple[str, str, str, dt.datetime, dt.datetime | None, str]] = []
    for attempt in history.attempts:
        outcome = "running" if attempt.outcome is None else attempt.outcome.replace("_", " ")
        note = f"{attempt.error.type}: {attempt.error.message}" if attempt.error else ""
        started = attempt.started_at or attempt.claimed_at
        rows.append((f"Attempt {attempt.attempt}", outcome, attempt.worker, started, attempt.finished_at, note))
    rows += [(s.name or s.kind.value, "step", s.kind.value, s.started_at, s.ended_at, "") for s in history.steps]
    rows.sort(key=lambda row: row[3])
    if not history.more_attempts:
        first_start = min((a.started_at or a.claimed_at for a in job.attempts), default=None)
        rows.insert(0, ("Waited", "wait", job.queue, job.created_at, first_start or job.finished_at, ""))
    origin = rows[0][3]
    total = _get_span(origin, job.finished_at, now)
    return [_make_bar(origin, total, *row) for row in rows]


def build_node_bars(nodes: Sequence[TreeNode], now: dt.datetime) -> list[Bar | None]:
    """Return a bar for each node, or None if it has not started."""
    spans = [(node.started_at, node.finished_at) for node in nodes if node.started_at]
    origin = min((start for start, _ in spans), default=now)
    ends = [end for _, end in spans if end]
    total = _get_span(origin, max(ends, default=None) if len(ends) == len(spans) else None, now)
    return [
        _make_bar(origin, total, node.name, node.state.word, "", node.started_at, node.finished_at, "")
        if node.started_at
        else None
        for node in nodes
    ]


def _get_span(start: dt.datetime, end: dt.datetime | None, now: dt.datetime) -> float:
    """Return the seconds that the timeline spans. Until the end, they grow in steps, so that bars rarely move."""
    total = max(((end or now) - start).total_seconds(), 1e-3)
    return total if end else float(STEP ** math.ceil(math.log(total, STEP)))


def _make_bar(
    origin: dt.datetime,
    total: float,
    label: str,
    kind: str,
    detail: str,
    started: dt.datetime,
    ended: dt.datetime | None,
    note: str,
) -> Bar:
    left = min(max((started - origin).total_seconds() / total * 100, 0.0), 99.0)
    width = 100.0 - left if ended is None else min((ended - started).total_seconds() / total * 100, 100.0 - left)
    return Bar(
        label=label,
        kind=kind,
        detail=detail,
        left=round(left, 2),
        width=round(max(width, 0.5), 2),
        total=total,
        started_at=started,
        ended_at=ended,
        note=note,
    )
