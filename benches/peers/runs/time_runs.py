"""``time_runs.py MODULE WORKLOADS`` runs whole workflows, and prints the seconds of each workload as JSON.

``MODULE`` has ``run(kind, size, count)``, which starts ``count`` workflows at once and returns their results.
``WORKLOADS`` maps names to those three arguments and the number of rounds.
"""

import importlib
import json
import sys
import time

SETTLE_SECONDS = 3
system = importlib.import_module(sys.argv[1])


def time_workload(kind: str, size: int, count: int, rounds: int) -> float:
    started = time.perf_counter()
    for _ in range(rounds):
        results = system.run(kind, size, count)
        if results != [size * (size - 1)] * count:
            raise RuntimeError(f"wrong results: {results}")
    return time.perf_counter() - started


if __name__ == "__main__":
    time_workload("children", 1, 2, 1)  # This waits for the worker.
    time.sleep(SETTLE_SECONDS)
    workloads = json.loads(sys.argv[2])
    print(json.dumps({name: time_workload(*workload) for name, workload in workloads.items()}))
