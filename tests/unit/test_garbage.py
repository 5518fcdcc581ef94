"""Servers and workers free reference cycles even if they allocate little."""

import weakref

from blixard.garbage import schedule_collections
from tests.support.garbage import without_collector
from tests.waiting import until_async


class Cycle:
    def __init__(self):
        self.itself = self


async def test_cycles_are_freed_repeatedly():
    alive = weakref.WeakSet()
    with without_collector():
        schedule_collections(0.1)
        for _ in range(2):
            alive.add(Cycle())
            assert alive
            await until_async(lambda: not alive, "the cycle is freed")
