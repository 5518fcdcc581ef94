"""Blixard against other durable queues. ``peers/driver.py`` measures one queue on a new store."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benches import environments
from benches.harness import TIMEOUT, Bench, free_port
from benches.results import PREVIOUS, Figures, format_table

JOBS = 10_000


@dataclass(frozen=True)
class Store:
    url: str
    pid: int | None = None
    finished_jobs: int = 0


@contextlib.contextmanager
def start_blixard(bench: Bench, venv: Path) -> Iterator[Store]:
    with bench.serve(venv, "--no-worker") as server:
        yield Store(server.url, server.pid)


@contextlib.contextmanager
def start_postgres(bench: Bench, _: Path) -> Iterator[Store]:
    """The default settings sync every commit."""
    postgres, data, port = environments.postgres(), bench.new_directory(), free_port()
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    if user:
        shutil.chown(data, user)
    bench.run([postgres.with_name("initdb"), "-D", data, "-U", "bench", "-E", "UTF8", "--no-locale"], user=user)
    with bench.start([postgres, "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", data], user=user) as process:
        process.wait_for_output("(ready to accept connections)")
        yield Store(f"postgresql://bench@127.0.0.1:{port}/postgres", process.popen.pid)


@contextlib.contextmanager
def start_redis(bench: Bench, _: Path, *, is_durable: bool = True) -> Iterator[Store]:
    port = str(free_port())
    options = ["--dir", str(bench.new_directory())]
    if is_durable:
        options += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    with bench.start([environments.redis(), "--bind", "127.0.0.1", "--port", port, *options]) as process:
        process.wait_for_output("(Ready to accept connections)")
        yield Store(f"redis://127.0.0.1:{port}/0", process.popen.pid)


@contextlib.contextmanager
def start_sqlite(bench: Bench, _: Path) -> Iterator[Store]:
    yield Store(str(bench.new_directory() / "queue.db"))


@dataclass(frozen=True)
class Queue:
    module: str
    install: Callable[[], Path]
    start_store: Callable[[Bench, Path], contextlib.AbstractContextManager[Store]]
    jobs: int
    """Slower queues get fewer jobs, and run only in every second turn."""


QUEUES = {
    "Blixard": Queue("blixard", environments.checkout, start_blixard, JOBS),
    "PGQueuer": Queue("pgqueuer", environments.peers, start_postgres, JOBS),
    "Procrastinate": Queue("procrastinate", environments.peers, start_postgres, 400),
    "Celery": Queue("celery", environments.peers, start_redis, 400),
    "Dramatiq": Queue("dramatiq", environments.peers, start_redis, 1_000),
    "RQ": Queue("rq", environments.peers, start_redis, 400),
    "Huey": Queue("huey", environments.peers, start_sqlite, 1_000),
}


def install_queues(bench: Bench, queues: Mapping[str, Queue], compared: str) -> dict[str, Queue]:
    """Install the queues and return them. With ``--compare``, the one named ``compared`` appears for both releases."""
    installed = {}
    for name, queue in queues.items():
        queue.install()
        installed[name] = queue
        if name == compared and bench.compare:
            environments.release()
            installed[name + PREVIOUS] = replace(queue, install=environments.release)
    return installed


def run_driver(
    bench: Bench, venv: Path, store: Store, *arguments: object, concurrency: int = 0, timeout: float = TIMEOUT
) -> dict[str, Any]:
    """Run a program of ``peers/`` against a store, and return the figures that it prints, if any."""
    directory = bench.new_directory()
    env = {
        "BENCH_STORE": store.url,
        "BENCH_FINISHED_JOBS": str(store.finished_jobs),
        "BENCH_CONCURRENCY": str(concurrency),
        "BENCH_RUN_LOG": str(directory / "runs"),
        "BLIXARD_STORAGE__DATA_DIR": str(directory / "worker"),
        "PATH": f"{venv / 'bin'}:{os.environ['PATH']}",
    }
    output, _ = bench.run([venv / "bin/python", *map(str, arguments)], env, timeout, cwd=bench.directory / "peers")
    return json.loads(output.splitlines()[-1]) if output else {}


def measure_queue(bench: Bench, queue: Queue, turns: Iterator[int], concurrency: int = 0) -> Figures | None:
    if next(turns) % 2 and queue.jobs < JOBS:
        return None
    venv = queue.install()
    jobs = bench.size(queue.jobs, 40)
    with queue.start_store(bench, venv) as store:
        return run_driver(bench, venv, store, "driver.py", f"bench_{queue.module}", jobs, concurrency=concurrency)


def measure_queues(bench: Bench) -> str:
    queues = install_queues(bench, QUEUES, "Blixard")
    cases = {name: functools.partial(measure_queue, bench, queue, itertools.count()) for name, queue in queues.items()}
    results = bench.measure(cases, turns=5, seconds=150)
    columns = {
        "Single submissions/s": ("single/s", ""),
        "Batch submissions/s": ("batch/s", ""),
        "Throughput, jobs/s": ("throughput/s", ""),
        "Drain, jobs/s": ("drain/s", ""),
        "Submit to start": ("ms", "ms"),
    }
    return format_table(
        ["Queue", "Jobs", *columns],
        *(
            [name, f"{queue.jobs:,}", *(results.value(name, *column) for column in columns.values())]
            for name, queue in QUEUES.items()
        ),
    )


def measure_apps(bench: Bench) -> str:
    installed = replace(QUEUES["Blixard"], module="installed")
    slow = {"Installed app": installed, "PGQueuer": QUEUES["PGQueuer"]}
    noop = {"Installed": installed, "Uploaded": QUEUES["Blixard"]}
    measure = functools.partial(measure_queue, bench, turns=itertools.repeat(0))
    cases = {
        name: functools.partial(measure, replace(queue, jobs=2_000), concurrency=500)
        for name, queue in install_queues(bench, slow, "Installed app").items()
    }
    cases |= {
        name: functools.partial(measure, queue) for name, queue in install_queues(bench, noop, "Installed").items()
    }
    results = bench.measure(cases, turns=5, seconds=120)
    units = {"peak": "", "MiB": "MiB", "running s": "s", "s": "s"}
    waiting = format_table(
        ["2,000 one-second jobs", "At a time", "Memory", "From the first job", "With start-up", "Ratio to PGQueuer"],
        *(
            [name, *(results.value(name, *unit) for unit in units.items()), results.ratio(name, "PGQueuer", "s")]
            for name in slow
        ),
    )
    rates = ("throughput/s", "drain/s")
    draining = format_table(
        ["No-op jobs", "Throughput, jobs/s", "Drain, jobs/s", "Ratio to uploaded"],
        *(
            [name, *(results.value(name, rate) for rate in rates), results.ratio(name, "Uploaded", "drain/s")]
            for name in noop
        ),
    )
    return f"{waiting}\n\n{draining}"
