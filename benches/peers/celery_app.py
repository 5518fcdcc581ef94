"""Queues Celery tasks, drains them with two processes, and prints the figures. Only the broker URL varies."""

import json
import os
import subprocess
import sys
import time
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
TASKS = {mode: app.task(name=mode, acks_late=mode == "acks_late")(record) for mode in ("default", "acks_late")}
LOG = Path(os.environ["BENCH_RUN_LOG"])


def measure_cpu(*pids: int) -> float:
    roots = [psutil.Process(pid) for pid in pids]
    return sum(sum(each.cpu_times()[:2]) for root in roots for each in (root, *root.children(recursive=True)))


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

    with subprocess.Popen(["celery", "-A", "celery_app", "worker", "-c", "2"], stdout=sys.stderr) as worker:
        early = wait_for_runs(count // 10)  # By then, both processes have started.
        cpu = measure_cpu(worker.pid, broker)
        wait_for_runs(count + 1)
        run_ms = 1000 * (measure_cpu(worker.pid, broker) - cpu) / max(count - early, 1)
        worker.terminate()
    numbers, times = zip(*RECORD.iter_unpack(LOG.read_bytes()), strict=True)
    assert sorted(numbers) == list(range(count + 1))
    drain_rate = count / (max(times) - min(times))
    return {"delay/s": delay_rate, "drain/s": drain_rate, "CPU ms": send_ms + run_ms, "sending CPU ms": send_ms}


if __name__ == "__main__":
    print(json.dumps(measure(TASKS[sys.argv[1]], int(sys.argv[2]), int(sys.argv[3]))))
