"""Historical job metrics: throughput, failures, queue time and run time."""

from __future__ import annotations

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping

from blixard.core.storage.repositories.history import HOUR, HistoryRepository, Span
from blixard.domain.clock import Clock
from blixard.domain.rules.history import BOUNDS, Measure, find_quantile
from blixard.protocol.history import (
    FailingKind,
    FunctionTimes,
    HistoryPoint,
    HistoryRange,
    HistoryView,
    KeyBacklog,
    Quantiles,
    Workload,
)

MAX_FAILING = 5
MAX_FUNCTIONS = 100
MAX_FAILURE_ROWS = 5_000
"""Pairs of a queue and a job name whose failures are counted."""
MAX_KEYS = 20
RANGES = {
    HistoryRange.HOUR: (60, 1),
    HistoryRange.SIX_HOURS: (6 * 60, 1),
    HistoryRange.DAY: (24 * 60, 5),
    HistoryRange.WEEK: (7 * 24 * 60, HOUR),
    HistoryRange.MONTH: (30 * 24 * 60, 2 * HOUR),
}
"""The length and resolution of each range, in minutes. A range has at most 400 points."""
SPARKLINE_MINUTES = 2


class HistoryService:
    def __init__(self, history: HistoryRepository, clock: Clock) -> None:
        self._history = history
        self._clock = clock

    async def history(self, namespace: str, time_range: HistoryRange, *, queue: str | None = None) -> HistoryView:
        """Return the metrics of a namespace, or of one of its queues, over a range that ends now."""
        span, minutes = self._get_span(time_range)
        measures: list[Counter[int]] = [Counter() for _ in range((span.until - span.since) // span.width)]
        for index, measure, n in await self._history.sum_by_interval(namespace, queue or "", span):
            measures[index][measure] += n
        unit = HOUR if span.is_hourly else 1
        starts = [_minute_to_datetime((span.since + index * span.width) * unit) for index in range(len(measures))]
        failing = await self._history.list_top_failures(namespace, queue or "", span, MAX_FAILING)
        return HistoryView(
            range=time_range,
            seconds=minutes * 60,
            points=[_build_point(at, counts) for at, counts in zip(starts, measures, strict=True)],
            total=_build_point(starts[0], sum(measures, Counter())),
            failing=[FailingKind(name=name, queue=queue_name, failed=failed) for queue_name, name, failed in failing],
        )

    async def sum_last_hour(self, namespace: str) -> HistoryPoint:
        """Return the total of the last hour's history, without the cost of its points."""
        span, _ = self._get_span(HistoryRange.HOUR)
        measures: Counter[int] = Counter()
        for _, measure, n in await self._history.sum_by_interval(namespace, "", span):
            measures[measure] += n
        return _build_point(_minute_to_datetime(span.since), measures)

    async def workload(self, namespace: str, time_range: HistoryRange) -> Workload:
        """Return each job name's run times beside those of the previous period, and the largest backlogs by key."""
        span = self._get_workload_span(time_range)
        current: defaultdict[str, dict[int, int]] = defaultdict(dict)
        previous: defaultdict[str, dict[int, int]] = defaultdict(dict)
        for name, is_current, measure, n in await self._history.sum_run_times(namespace, span, MAX_FUNCTIONS):
            (current if is_current else previous)[name][measure] = n
        functions = [
            FunctionTimes(
                name=name,
                jobs=sum(buckets.values()),
                running=running,
                previous_jobs=sum(previous[name].values()),
                previous=_quantiles(previous[name], Measure.RUNNING),
            )
            for name, buckets in current.items()
            if (running := _quantiles(buckets, Measure.RUNNING))
        ]
        functions.sort(key=lambda times: (-(times.change or 1.0), -times.jobs, times.name))
        backlogs = await self._history.list_key_backlogs(namespace, MAX_KEYS)
        keys = [KeyBacklog(key=key, waiting=waiting) for key, waiting in backlogs]
        return Workload(range=time_range, functions=functions, keys=keys)

    async def count_failures(self, namespace: str, time_range: HistoryRange) -> Counter[str]:
        """Return the number of failed jobs by name, for the same period as ``workload``."""
        span = self._get_workload_span(time_range)
        failures: Counter[str] = Counter()
        for _, name, failed in await self._history.list_top_failures(namespace, "", span, MAX_FAILURE_ROWS):
            failures[name] += failed
        return failures

    def _get_workload_span(self, time_range: HistoryRange) -> Span:
        length, _ = RANGES[time_range]
        unit = HOUR if length > HOUR else 1
        until = self._clock.now() // (unit * 60_000_000) + 1
        return Span(since=until - length // unit, until=until, width=1, is_hourly=unit == HOUR)

    async def list_failure_rates(self, namespace: str, limit: int) -> list[tuple[str, int, int]]:
        """Return (job name, failed, completed) rows for the job names that failed most in the last hour."""
        span, _ = self._get_span(HistoryRange.HOUR)
        return await self._history.list_failure_rates(namespace, span, limit)

    async def sparklines(self, namespace: str, queues: Collection[str]) -> dict[str, list[int]]:
        """Return the number of finished jobs per queue over the last hour, in two-minute intervals."""
        until = self._clock.now() // 60_000_000 // SPARKLINE_MINUTES * SPARKLINE_MINUTES + SPARKLINE_MINUTES
        span = Span(since=until - HOUR, until=until, width=SPARKLINE_MINUTES, is_hourly=False)
        found = {queue: [0] * (HOUR // SPARKLINE_MINUTES) for queue in queues}
        for queue, index, n in await self._history.count_finished_by_queue(namespace, queues, span):
            found[queue][index] = n
        return found

    def _get_span(self, time_range: HistoryRange) -> tuple[Span, int]:
        """Return a range's span and its minutes per point. The last point includes the current time."""
        length, minutes = RANGES[time_range]
        is_hourly = minutes >= HOUR
        unit = HOUR if is_hourly else 1
        width = minutes // unit
        until = (self._clock.now() // (minutes * 60_000_000) + 1) * width
        return Span(since=until - length // unit, until=until, width=width, is_hourly=is_hourly), minutes


def _minute_to_datetime(minute: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(minute * 60, tz=dt.UTC)


def _build_point(at: dt.datetime, measures: Mapping[int, int]) -> HistoryPoint:
    return HistoryPoint(
        at=at,
        submitted=measures.get(Measure.SUBMITTED, 0),
        completed=measures.get(Measure.COMPLETED, 0),
        failed=measures.get(Measure.FAILED, 0),
        cancelled=measures.get(Measure.CANCELLED, 0),
        retried=measures.get(Measure.RETRIED, 0),
        lost=measures.get(Measure.LOST, 0),
        waiting=_quantiles(measures, Measure.WAITING),
        running=_quantiles(measures, Measure.RUNNING),
    )


def _quantiles(measures: Mapping[int, int], first: Measure) -> Quantiles | None:
    buckets = {bucket: n for bucket in range(len(BOUNDS) + 1) if (n := measures.get(first + bucket, 0))}
    p50, p95, p99 = (find_quantile(buckets, quantile) for quantile in (0.5, 0.95, 0.99))
    if p50 is None or p95 is None or p99 is None:
        return None
    return Quantiles(p50=p50, p95=p95, p99=p99)
