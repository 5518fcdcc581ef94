"""Servers and workers release memory that they no longer use."""

import subprocess
import sys
import weakref

from blixard.system.garbage import schedule_collections
from tests.support.garbage import without_collector
from tests.waiting import PATIENCE, until_async

THREADS = """
import threading, psutil
from blixard.system import garbage

def work():
    with turn:
        bytearray(4 << 20)
    all_started.wait()

garbage.limit_malloc_arenas()
bytearray(8 << 20)  # From now on, glibc takes blocks up to this size from its heaps.
before = psutil.Process().memory_info().rss
turn = threading.Lock()
all_started = threading.Barrier(8)
threads = [threading.Thread(target=work) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
blocks = [bytearray(1 << 20) for _ in range(64)]
del blocks[:-1]
garbage.collect_garbage()
print((psutil.Process().memory_info().rss - before) >> 20)
"""
LARGE_BLOCK = """
import threading, psutil
from blixard.system import garbage
from blixard.server.api import serve

async def stop_at_once(*arguments, **options):
    return 0

bytearray(20 << 20)
serve.serve = stop_at_once
serve.run_server(None, print)
garbage.collect_garbage()
before = psutil.Process().memory_info().rss
thread = threading.Thread(target=bytearray, args=[16 << 20])
thread.start()
thread.join()
garbage.collect_garbage()
print((psutil.Process().memory_info().rss - before) >> 20)
"""


class Cycle:
    def __init__(self):
        self.itself = self


async def test_cycles_are_freed_repeatedly(monkeypatch):
    monkeypatch.setattr("blixard.system.garbage.INTERVAL_SECONDS", 0.1)
    alive = weakref.WeakSet()
    with without_collector():
        schedule_collections()
        for _ in range(2):
            alive.add(Cycle())
            assert alive
            await until_async(lambda: not alive, "the cycle is freed")


def measure_retained_mib(program=THREADS):
    return int(subprocess.check_output([sys.executable, "-c", program], timeout=PATIENCE))


def test_free_memory_is_returned(monkeypatch):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    assert measure_retained_mib() < 16


def test_environment_overrides_arena_limit(monkeypatch):
    monkeypatch.setenv("MALLOC_ARENA_MAX", "16")
    assert measure_retained_mib() > 16


def test_a_thread_keeps_no_large_block():
    assert measure_retained_mib(LARGE_BLOCK) < 4


def test_environment_overrides_thresholds(monkeypatch):
    monkeypatch.setenv("MALLOC_MMAP_THRESHOLD_", str(32 << 20))
    monkeypatch.setenv("MALLOC_TRIM_THRESHOLD_", str(32 << 20))
    assert measure_retained_mib(LARGE_BLOCK) > 12
