"""Submits the maps, chains and groups that a workflow returns, and refuses those that it never used."""

from __future__ import annotations

from collections.abc import Callable

from blixard.domain.job_io.job_warning import WarningTopic
from blixard.errors import UnsafeRun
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


def check_unused(unused: dict[object, str], reporter: HistoryReporter, *, is_guess: bool) -> None:
    """Raise ``UnsafeRun`` if a map or pipeline was never submitted. With ``is_guess``, only warn."""
    if not unused:
        return
    item, name = next(iter(unused.items()))
    message = f"{name} was never submitted"
    remedy = "wrap it in list(), or use submit_batch()" if isinstance(item, LazyMap) else "call .submit(), or return it"
    hint = f"{remedy}; if it is not always needed, create it only where it is"
    if not is_guess:
        raise UnsafeRun(message, hint=hint)
    reporter.warn(WarningTopic.UNUSED, f"{message}; {hint}")
