"""The tabs above the job list, which divide the jobs of the current filter by stage."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.services.jobs.listings import Count, list_possible_states
from blixard.domain.state_machine import STAGES, JobState, StateWord
from blixard.protocol.jobs import JobFilter, JobView
from blixard.server.dashboard.filter_box import replace_state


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
        Tab(stage.capitalize(), replace_state(text, stage), counts[stage], set(where.states) == set(stage.states))
        for stage in STAGES
        if possible.intersection(stage.states)
    ]
    return [Tab("All", replace_state(text, ""), Count.total([tab.count for tab in tabs]), not where.states), *tabs]
