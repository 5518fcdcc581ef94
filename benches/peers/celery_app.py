"""Queues Celery tasks, drains them with two processes, and prints the figures. Only the broker URL varies."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
from celery import Celery, Task
from run_log import RECORD, record

URL = os.environ["BENCH_STORE"]
if URL.startswith("http"):
    os.environ["BLIXARD_SERVER"] = URL
    URL = "blixard://bench"
app = Celery("bench", broker=URL)
app.conf.task_ignore_result = True
MODES = {"default": [], "acks_late": [], "recycled": ["--max-tasks-per-child", "1"]}
"""The further flags of the worker."""
TASKS = {mode: app.task(name=mode, acks_late=mode == "acks_late")(record) for mode in MODES}
LOG = Path(os.environ["BENCH_RUN_LOG"])


def measure_cpu(*pids: int) -> float:
    """Return the CPU time of processes and their descendants, including those that have exited."""
    return sum(add_up(pid, lambda process: sum(process.cpu_times()[:4])) for pid in pids)


def add_up(pid: int, read: Callable[[psutil.Process], float]) -> float:
    root = psutil.Process(pid)
    while True:
        with contextlib.suppress(psutil.NoSuchProcess):  # The pool has just replaced a process.
            return sum(map(read, [root, *root.children(recursive=True)]))
        if not root.is_running():
            raise RuntimeError(f"process {pid} has exited")


def wait_for_runs(count: int) -> int:
    while (runs := LOG.stat().st_size // RECORD.size) < count:
        time.sleep(0.01)
    return runs


def measure(task: Task, count: int, broker: int) -> dict[str, float]:
    LOG.touch()
    task.delay(0)
    cpu = measure_cpu(os.getpid(), broker)
    started = time.monotonic()
    for number in range(1, count + 1):
        task.delay(number)
    delay_rate = count / (time.monotonic() - started)
    send_ms = 1000 * (measure_cpu(os.getpid(), broker) - cpu) / count

    command = ["celery", "-A", "celery_app", "worker", "-c", "2", *MODES[task.name]]
    with subprocess.Popen(command, stdout=sys.stderr) as worker:
        early = wait_for_runs(count // 10)  # By then, both processes have started.
        before = [measure_cpu(pid) for pid in (worker.pid, broker)]
        wait_for_runs(count + 1)
        worker_ms = 1000 * (measure_cpu(worker.pid) - before[0]) / max(count - early, 1)
        broker_ms = 1000 * (measure_cpu(broker) - before[1]) / max(count - early, 1)
        memory = add_up(worker.pid, lambda process: process.memory_full_info().pss)
        worker.terminate()
    numbers, times = zip(*RECORD.iter_unpack(LOG.read_bytes()), strict=True)
    assert sorted(numbers) == list(range(count + 1))
    drain_rate = count / (max(times) - min(times))
    return {
        "delay/s": delay_rate,
        "drain/s": drain_rate,
        "CPU ms": send_ms + worker_ms + broker_ms,
        "sending CPU ms": send_ms,
        "worker CPU ms": worker_ms,
        "worker MiB": memory / 2**20,
    }


if __name__ == "__main__":
    print(json.dumps(measure(TASKS[sys.argv[1]], int(sys.argv[2]), int(sys.argv[3]))))
