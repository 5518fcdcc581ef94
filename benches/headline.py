"""The README's table, which repeats a few figures of the benchmarks page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from benches.celery_apps import REFERENCE
from benches.maps import BWRAP
from benches.results import Results, format_table
from benches.runs import RUNS_OF_STEPS
from benches.transfers import BASELINE, CHECKPOINT


class Comparison(NamedTuple):
    """Two cases of one section, and the peer's name in the table."""

    section: str
    our_case: str
    peer_case: str
    peer: str


QUEUES = Comparison("queues", "Blixard", "PGQueuer", "PGQueuer")
STEADY = Comparison("steady", "Blixard", "PGQueuer", "PGQueuer")
CELERY = Comparison("celery", "Blixard default", f"{REFERENCE} default", "Redis")
RUNS = Comparison("runs", "Blixard", "Temporal", "Temporal")
SANDBOXES = Comparison("sandboxes", "No grants", BWRAP, "`bwrap` without a queue")
TRANSFERS = Comparison("transfers", CHECKPOINT, CHECKPOINT + BASELINE, "Hashing, copying and syncing")
ROWS = {
    "Jobs that one client submits singly": (QUEUES, "single/s"),
    "Jobs that one client submits in batches": (QUEUES, "batch/s"),
    "Jobs drained from a backlog": (QUEUES, "drain/s"),
    "Jobs finished while four clients submit": (STEADY, "finished/s"),
    "Celery tasks sent with `.delay()`": (CELERY, "delay/s"),
    "Celery tasks drained from a backlog": (CELERY, "drain/s"),
    "Workflows of three steps": (RUNS, RUNS_OF_STEPS),
    "Jobs in a fresh sandbox each": (SANDBOXES, "jobs/s"),
    "MiB of files saved in a checkpoint": (TRANSFERS, "MiB/s"),
}
HEADLINE_SECTIONS = {comparison.section for comparison, _ in ROWS.values()}


def format_headline(sections: Mapping[str, Results]) -> str:
    """Return the table. ``sections`` must have the results of each of ``HEADLINE_SECTIONS``."""
    rows = []
    for title, (comparison, figure) in ROWS.items():
        results = sections[comparison.section]
        ours = results.value(comparison.our_case, figure)
        theirs = results.value(comparison.peer_case, figure)
        rows.append([title, ours, f"{comparison.peer}: {theirs}"])
    return format_table(["Per second", "Blixard", "Peer"], *rows)
