"""Keeps cancelled and released messages out of the batches that a task's own ``Strategy`` passes to the pool."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence

from celery.concurrency.base import BasePool

from blixard.celery.native.delivery import Delivery


class BufferedMessages:
    """A batch is a list of requests, or of copies with their ``request_dict``, among the arguments of a call."""

    def __init__(self) -> None:
        self._deliveries = weakref.WeakValueDictionary[str, Delivery]()
        """By tag. A request keeps its delivery alive, even after its job has ended."""

    def add(self, delivery: Delivery) -> None:
        self._deliveries[delivery.tag] = delivery

    def extend_pool(self, pool: BasePool) -> None:
        original = pool.on_apply

        def on_apply(target: Callable[..., object], args: Sequence[object], *rest: object, **options: object) -> object:
            lists = _find_lists(tuple(args)) if self._deliveries else []
            # Another list may correspond to the batch by position.
            if len(lists) == 1 and (batch := lists[0]):
                kept = [request for request in batch if self._may_run(request)]
                if not kept:
                    target = _do_nothing  # The strategy still gets its callbacks.
                if len(kept) < len(batch):
                    args = tuple(_replace_list(each, kept) for each in args)
            return original(target, args, *rest, **options)

        pool.on_apply = on_apply

    def _may_run(self, request: object) -> bool:
        match getattr(request, "request_dict", None):
            case {"properties": {"delivery_tag": str(tag)}} if delivery := self._deliveries.get(tag):
                return delivery.join_batch()
        return True


def _find_lists(value: object) -> list[list[object]]:
    if type(value) is tuple:
        return [found for item in value for found in _find_lists(item)]
    return [value] if type(value) is list else []


def _replace_list(value: object, replacement: list[object]) -> object:
    if type(value) is tuple:
        return tuple(_replace_list(item, replacement) for item in value)
    return replacement if type(value) is list else value


def _do_nothing(*_args: object, **_kwargs: object) -> None:
    pass
