"""Print the status of a cluster or a single host."""

from __future__ import annotations

import contextlib
import sys

from blixard.cli.output import note, print_line, print_table, print_text, truncate_end
from blixard.domain.state_machine import STAGES, JobState, StateWord, count_jobs
from blixard.domain.text.quantities import format_size, plural
from blixard.errors import Forbidden
from blixard.protocol.cluster import ClusterView, NodeView
from blixard.protocol.jobs import StatsView
lazy from blixard.client.async_client import AsyncClient

MAX_QUEUE_NAME = 20
"""Maximum length of a queue name on a terminal."""


def print_cluster(view: ClusterView) -> None:
    """Print the nodes and statistics, followed by any problems and their fixes."""
    if not view.is_cluster:
        print_line(f"single machine, Blixard {view.version}, store {format_size(view.store_bytes)}")
        if view.store_id:
            print_line(f"store ID {view.store_id}")
    else:
        print_line(f"cluster {view.name} ({view.id}), reported by node {view.answered_by}")
        leader = "none" if view.leader is None else f"node {view.leader}"
        print_line(f"leader {leader}, term {view.term}, store {format_size(view.store_bytes)} here")
        columns = ("NODE", "STATE", "LAG", "VERSION", "URL", "RAFT", "API")
        print_table(columns, [_format_row(node) for node in view.nodes], state="STATE")
        print_line(_summarize(view))
    for advice in view.advice:
        print_text(advice, indent="- ")


async def warn_if_degraded(client: AsyncClient) -> None:
    """Print a degraded cluster's problems to standard error."""
    with contextlib.suppress(Forbidden):  # A token may be limited to its own jobs.
        view = await client.cluster()
        if view.is_degraded:
            for advice in view.advice or ("the cluster is degraded; run `blixard status` for details",):
                note(advice, label="warning:")


def _format_row(node: NodeView) -> tuple[str, ...]:
    lag = "-" if node.lag is None else f"{node.lag:,}"
    if node.is_stalled:
        lag += " (stalled)"
    state = "diverged" if node.is_diverged else str(node.state)
    return (str(node.id), state, lag, node.version, node.url, node.raft, node.api)


def _summarize(view: ClusterView) -> str:
    if view.is_degraded:
        return "the cluster is degraded:"
    if view.tolerates == 0:
        return "the cluster is running, but cannot tolerate any failure:"
    return f"the cluster is healthy and tolerates the failure of {plural(view.tolerates, 'node')}"


def print_queues(stats: StatsView) -> None:
    """Print job counts by queue and state, and worker counts. On a terminal, starting jobs count as running."""
    rows = [(name, stats.queues[name]) for name in sorted(stats.queues)]
    rows.append(("all queues", stats.jobs))
    if sys.stdout.isatty():
        shown_states = (
            StateWord.PENDING,
            StateWord.BLOCKED,
            StateWord.RUNNING,
            *(word for word in STAGES if word is not StateWord.WAITING),
        )
        columns, style = {word.upper(): word.states for word in shown_states}, ","
        rows = [(truncate_end(name, MAX_QUEUE_NAME), counts) for name, counts in rows]
    else:
        columns, style = {str(state).upper(): (state,) for state in JobState}, ""
    print_table(
        ("QUEUE", *columns),
        [(name, *(format(count_jobs(counts, states), style) for states in columns.values())) for name, counts in rows],
        keep_all=True,
    )
    print_line("workers: " + (", ".join(f"{n} {state}" for state, n in sorted(stats.workers.items())) or "none"))
