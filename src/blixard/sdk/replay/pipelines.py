"""Submits the maps, chains and groups that a workflow returns, and reports those that it never used."""

from __future__ import annotations

import logging
from collections.abc import Callable

from blixard.errors import InvalidRequest
from blixard.sdk.awaiting.lazy_map import LazyMap
from blixard.sdk.workflow import Pipeline, PlannedCall

logger = logging.getLogger(__name__)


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


def check_unused(unused: dict[object, str], *, has_children: bool) -> None:
    """Raise ``InvalidRequest`` for an unused map, or for an unused chain or group in a run without children.

    Anything else only causes a warning, since code may build several pipelines and submit one of them.
    """
    for item, name in unused.items():
        if isinstance(item, LazyMap):
            raise InvalidRequest(
                f"{name} was never submitted, because its results were not read",
                hint="wrap the map in list(), return it, or use submit_batch()",
            )
        if not has_children and not isinstance(item, PlannedCall):
            raise InvalidRequest(f"{name} was never submitted", hint="call .submit() on it, or return it")
    for name in dict.fromkeys(unused.values()):
        logger.warning("%s was never submitted; call .submit() on it, or return it", name)
