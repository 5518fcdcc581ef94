"""``traffic.py MODULE PID RATE JOBS...`` sends jobs to a queue whose workers are running, and prints figures as JSON.

``MODULE`` is as for ``driver.py``, and ``PID`` is the process of the store. Three numbers of jobs follow: those sent
singly at ``RATE`` per second, those sent singly without pauses, and those sent in batches.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from driver import BATCH, LOG, Workers, check_runs, list_children, measure_rate, read_log, run_workers

CLIENTS = 4
WARM_UP = 40
SETTLE_SECONDS = 2
IDLE_SECONDS = 0.25
IDLE_CPU_MS = 50
queue = importlib.import_module(sys.argv[1])


def read_cpu_ms(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        children = list_children(pid)
    except (FileNotFoundError, ProcessLookupError):
        return 0.0
    return sum(map(int, fields[11:15])) * 1000 / os.sysconf("SC_CLK_TCK") + sum(map(read_cpu_ms, children))


def wait_until_idle(store: int) -> None:
    """Wait until the store and all workers have finished starting."""
    time.sleep(SETTLE_SECONDS)  # Programs defer some of that work.
    previous = 0.0
    while (spent := read_cpu_ms(store) + read_cpu_ms(os.getpid())) > previous + IDLE_CPU_MS:
        previous = spent
        time.sleep(IDLE_SECONDS)


def connect_client() -> None:
    queue.is_drained(0)


def run_client(timetable: Sequence[tuple[int, float]]) -> None:
    for number, due in timetable:
        if (delay := due - time.monotonic()) > 0:
            time.sleep(delay)
        queue.submit_each([number])


def send(clients: Sequence[ProcessPoolExecutor], due_times: dict[int, float]) -> None:
    """Submit each numbered job at its time, from the clients in turn."""
    timetable = list(due_times.items())
    for future in [client.submit(run_client, timetable[index::CLIENTS]) for index, client in enumerate(clients)]:
        future.result()


def measure_steady(
    clients: Sequence[ProcessPoolExecutor], workers: Workers, store: int, numbers: range, rate: int
) -> dict[str, object]:
    """Latency counts from a job's due time, so that a stall also counts for the jobs that it held back."""
    store_before = read_cpu_ms(store)
    others_before = read_cpu_ms(os.getpid())
    start = time.monotonic() + 0.02
    due_times = {number: start + index / rate for index, number in enumerate(numbers)}
    send(clients, due_times)
    workers.wait_for(numbers.stop, stored=False)
    time.sleep(IDLE_SECONDS)  # for the last outcomes; polling the store would add to its CPU time
    store_ms = read_cpu_ms(store) - store_before
    others_ms = read_cpu_ms(os.getpid()) - others_before
    latencies = [1e3 * (at - due_times[number]) for number, at in read_log() if number in numbers]
    return {
        "store ms": store_ms / len(numbers),
        "total ms": (store_ms + others_ms) / len(numbers),
        "latencies": latencies,
    }


def main(store: int, rate: int, steady_jobs: int, single_jobs: int, batch_jobs: int) -> None:
    steady = range(WARM_UP, WARM_UP + steady_jobs)
    singles = range(steady.stop, steady.stop + single_jobs)
    batches = range(singles.stop, singles.stop + batch_jobs)
    LOG.touch()
    if hasattr(queue, "connect"):
        queue.connect()
    with run_workers(queue) as workers, contextlib.ExitStack() as stack:
        spawn = multiprocessing.get_context("spawn")
        clients = [stack.enter_context(ProcessPoolExecutor(1, spawn, connect_client)) for _ in range(CLIENTS)]
        send(clients, dict.fromkeys(range(WARM_UP), 0.0))
        workers.wait_for(WARM_UP)
        wait_until_idle(store)
        figures = measure_steady(clients, workers, store, steady, rate)
        started = time.monotonic()
        send(clients, dict.fromkeys(singles, 0.0))
        figures["submitted/s"] = single_jobs / (time.monotonic() - started)
        workers.wait_for(singles.stop)
        figures["finished/s"] = single_jobs / (time.monotonic() - started)
        if batches:
            started = time.monotonic()
            measure_rate(queue.submit_batch, batches, BATCH)
            workers.wait_for(batches.stop)
            figures["batch finished/s"] = batch_jobs / (time.monotonic() - started)
    check_runs(batches.stop)
    print(json.dumps(figures))


if __name__ == "__main__":
    main(*map(int, sys.argv[2:]))
