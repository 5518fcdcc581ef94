"""Measures the processes, disks and tables in a thread, and prints a line of progress each minute."""

import contextlib
import os
import threading
import time
from collections import Counter

import apsw
import psutil

from tests.support.processes import descendants

INTERVAL = 10
MIB = 2**20
MIN_PROCESS_AGE = 30
"""Younger processes run single jobs, and would only add noise."""
PRUNING_DELAY = 180
DATABASE = "store/state_machine/db/hiqlite.db"


def measure_processes(service, pid):
    """Measure each child as ``SERVICE/PID``. In a sum, a pool that grows and shrinks would hide a slow leak."""
    values = {}
    for each in (pid, *(child.pid for child in descendants(pid))):
        name = service if each == pid else f"{service}/{each}"
        with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            process = psutil.Process(each)
            if time.time() - process.create_time() >= MIN_PROCESS_AGE:
                memory = process.memory_info()
                values[f"memory MiB: {name}"] = (memory.rss - memory.shared) / MIB  # without mapped files
                values[f"descriptors: {name}"] = process.num_fds()
                values[f"threads: {name}"] = process.num_threads()
    return values


def measure_directory(directory):
    """Return the MiB that it takes on disk."""
    blocks = 0
    for parent, folders, files in os.walk(directory):
        for name in folders + files:
            with contextlib.suppress(FileNotFoundError):
                blocks += os.lstat(f"{parent}/{name}").st_blocks
    return blocks * 512 / MIB


def measure_cpu(processes):
    """Return the CPU seconds of these processes, and of the children that they have waited for."""
    seconds = 0
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            seconds += sum(process.cpu_times()[:4])
    return seconds


class Sampler(threading.Thread):
    def __init__(self, site, retention):
        super().__init__(name="sampler")
        self.upgraded_at = None
        self._site = site
        self._retention = retention
        self._closing = threading.Event()
        self._events = Counter()
        self._reported = set()

    def close(self):
        self._closing.set()
        self.join()

    def run(self):
        started = time.monotonic()
        minute = 1
        with self._site.records.ledger.open() as ledger:
            while not self._closing.wait(INTERVAL):
                with self._site.records.collecting("sampling"):
                    values = self._sample()
                    if time.monotonic() - started >= minute * 60:
                        self._print_progress(minute, values, ledger.read())
                        minute += 1

    def _print_progress(self, minute, values, new_entries):
        for event in ("acknowledged", "finished", "refused", "error"):
            self._events[event] += new_entries.count(f'"event": "{event}"')
        counts = ", ".join(f"{count} {event}" for event, count in self._events.items())
        names = ("memory MiB", "descriptors", "database MiB")
        node = ", ".join(f"{name} {values.get(f'{name}: node-1', 0):.0f}" for name in names)
        print(f"minute {minute}: {counts}; node-1: {node}", flush=True)

    def _sample(self):
        site = self._site
        processes = site.tree.alive()
        values = {"processes: all": len(processes), "files MiB: temporary": measure_directory(site.directory / "tmp")}
        for service in site.services.values():
            if service.is_steady and (process := service.process):
                values |= measure_processes(service.name, process.pid)
        for worker in site.select("worker", "steady"):
            values[f"files MiB: {worker.name}"] = measure_directory(worker.data_dir)
        for node in site.nodes:
            store = measure_directory(node.data_dir / "store")
            values[f"store MiB: {node.name}"] = store
            values[f"files MiB: {node.name}"] = measure_directory(node.data_dir) - store
        if self.upgraded_at:
            path = str(site.nodes[0].data_dir / DATABASE)
            # The node may be suspended while it holds a lock.
            with (
                contextlib.suppress(apsw.BusyError, apsw.ProtocolError),
                contextlib.closing(apsw.Connection(path, flags=apsw.SQLITE_OPEN_READONLY)) as store,
            ):
                values |= self._measure_store(store)
                self._check_jobs(store)
        site.records.write("sample", values=values, cpu=measure_cpu([psutil.Process(), *processes]))
        return values

    def _measure_store(self, store):
        # The old jobs leave free pages, which would hide growth from the file's size.
        pages = store.pragma("page_count") - store.pragma("freelist_count")
        values = {"database MiB: node-1": pages * store.pragma("page_size") / MIB}
        for (table,) in store.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
            values[f"rows: {table}"] = store.execute(f"SELECT count(*) FROM {table}").get
        return values

    def _check_jobs(self, store):
        """Report jobs that have failed, before retention deletes them, and jobs that it should have deleted."""
        failed = store.execute(
            "SELECT jobs.id, body ->> '$.name', error FROM jobs JOIN specs ON specs.id = spec_id WHERE state = 'failed'"
        )
        for job_id, name, error in failed.fetchall():
            is_expected = name == "shop.charge"  # The ledger has its failures.
            if not is_expected and job_id not in self._reported:
                self._reported.add(job_id)
                self._site.records.add_violation(f"{name} failed as {job_id}: {error}"[:1500])
        if time.time() > self.upgraded_at + PRUNING_DELAY and "overdue" not in self._reported:
            cutoff = (time.time() - self._retention - PRUNING_DELAY) * 1e6
            if count := store.execute("SELECT count(*) FROM jobs WHERE finished_at < ?", [cutoff]).get:
                self._reported.add("overdue")
                self._site.records.add_violation(f"{count} jobs have outlived their retention")
