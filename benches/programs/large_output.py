"""Print the times of large output and transfers as JSON: ``large_output.py LINES MEGABYTES``."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from chatter import print_in_app, print_in_sandbox

import blixard


def measure(call: Callable[[], object], expected: object = None) -> float:
    started = time.perf_counter()
    result = call()
    seconds = time.perf_counter() - started
    if result != expected:
        raise RuntimeError("the data has changed")
    return seconds


def measure_all(lines: int, data: bytes) -> dict[str, float]:
    cat = [str(Path(sys.executable).with_name("blixard")), "run", "--stdin", "--", "cat"]
    for job in (print_in_sandbox, print_in_app):
        job.submit(1).result()
    with blixard.Sandbox.create() as box:
        return {
            "sandboxed": measure(lambda: print_in_sandbox.submit(lines).result()),
            "installed": measure(lambda: print_in_app.submit(lines).result()),
            "cat": measure(lambda: subprocess.check_output(cat, input=data), data),
            "write": measure(lambda: box.files.write("large", data)),
            "read": measure(lambda: box.files.read_bytes("large"), data),
        }


if __name__ == "__main__":
    print(json.dumps(measure_all(int(sys.argv[1]), os.urandom(int(sys.argv[2]) * 10**6))))
