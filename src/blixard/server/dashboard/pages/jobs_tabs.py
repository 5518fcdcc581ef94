"""The tabs above the job list, which divide the jobs of the current filter by stage and by queue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.services.jobs.listings import Count, list_possible_states
from blixard.domain.state_machine import STAGES, JobState, StateWord, count_jobs
from blixard.protocol.jobs import JobFilter, JobView, StatsView
from blixard.server.dashboard.filter_box import replace_term

MAX_QUEUE_TABS = 8


class Tab(msgspec.Struct, frozen=True):
    label: str
    terms: str
    count: Count
    is_current: bool


def count_found(where: JobFilter, jobs: Sequence[JobView], *, is_complete: bool) -> dict[StateWord, Count]:
    """Count the jobs on a page by stage. ``is_complete`` means that no other job matches the filter."""
    searched = set(where.states or JobState)
    return {
        stage: Count(sum(job.state in stage.states for job in jobs), is_complete and searched.issuperset(stage.states))
        for stage in STAGES
    }


def build_tabs(text: str, where: JobFilter, counts: Mapping[StateWord, Count]) -> list[Tab]:
    """Return a tab for all jobs, and one for each stage that the filter's other terms allow."""
    possible = list_possible_states(msgspec.structs.replace(where, states=()))
    tabs = [
        Tab(
            stage.capitalize(),
            replace_term(text, "state", stage),
            counts[stage],
            set(where.states) == set(stage.states),
        )
        for stage in STAGES
        if possible.intersection(stage.states)
    ]
    return [
        Tab("All", replace_term(text, "state", ""), Count.total([tab.count for tab in tabs]), not where.states),
        *tabs,
    ]


def build_queue_tabs(text: str, where: JobFilter, stats: StatsView) -> list[Tab]:
    """Return tabs for the largest queues, if there are several. The current queue's tab deselects it."""
    if len(stats.queues) < 2:
        return []
    counts = {queue: count_jobs(jobs, where.states or tuple(JobState)) for queue, jobs in stats.queues.items()}
    largest = sorted(counts, key=lambda queue: (queue != where.queue, -counts[queue], queue))[:MAX_QUEUE_TABS]
    tabs = []
    for queue in sorted(largest):
        is_current = queue == where.queue
        terms = replace_term(text, "queue", "" if is_current else queue)
        tabs.append(Tab(queue, terms, Count(counts[queue]), is_current))
    return tabs
