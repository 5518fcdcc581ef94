"""Submits the maps, chains and groups that a workflow returns, and reports those that it never used."""

from __future__ import annotations

from collections.abc import Callable

from blixard.domain.job_io.job_warning import WarningTopic
from blixard.job.long_runs import HistoryReporter
from blixard.sdk.awaiting.lazy_map import LazyMap
from blixard.sdk.workflow import Pipeline


def submit_returned(value: object) -> object:
    """Return a workflow's return value with handles in place of its pipelines, and lists in place of its maps."""
    # Everything is submitted before the first wait, so that it runs in parallel.
    submitted = _replace_leaves(value, _submit)
    return _replace_leaves(submitted, lambda item: item.to_list() if isinstance(item, LazyMap) else item)


def _submit(item: object) -> object:
    if isinstance(item, Pipeline):
        return item.submit() if item.submitted is None else item.submitted
    if isinstance(item, LazyMap):
        item.submit()
    return item


def _replace_leaves(value: object, replace: Callable[[object], object]) -> object:
    if type(value) is dict:
        return {key: _replace_leaves(item, replace) for key, item in value.items()}
    if type(value) is list or type(value) is tuple:
        return type(value)(_replace_leaves(item, replace) for item in value)
    return replace(value)


def warn_unused(unused: dict[object, str], reporter: HistoryReporter) -> None:
    """Warn about maps and pipelines that were never submitted. It is no error, since code may return early."""
    warnings = dict.fromkeys(
        f"{name} was never submitted, because its results were not read; wrap it in list(), or use submit_batch()"
        if isinstance(item, LazyMap)
        else f"{name} was never submitted; call .submit() on it, or return it"
        for item, name in unused.items()
    )
    if warnings:
        reporter.warn(WarningTopic.UNUSED, "; ".join(warnings))
