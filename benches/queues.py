"""Blixard against other durable queues. ``peers/driver.py`` measures one queue on a new store."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from benches import environments
from benches.environments import RELEASE
from benches.harness import TIMEOUT, Bench, free_port
from benches.results import Figures, Results, format_table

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
    RELEASE: Queue("blixard", environments.release, start_blixard, JOBS),
    "Procrastinate": Queue("procrastinate", environments.peers, start_postgres, 400),
    "Celery": Queue("celery", environments.peers, start_redis, 400),
    "Dramatiq": Queue("dramatiq", environments.peers, start_redis, 1_000),
    "RQ": Queue("rq", environments.peers, start_redis, 400),
    "Huey": Queue("huey", environments.peers, start_sqlite, 1_000),
}


def run_driver(
    bench: Bench, venv: Path, store: Store, *arguments: object, concurrency: int = 0, timeout: float = TIMEOUT
) -> Figures:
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


def compare_queues(bench: Bench, names: Iterable[str], seconds: float) -> Results:
    cases = {}
    for name in names:
        QUEUES[name].install()
        cases[name] = functools.partial(measure_queue, bench, QUEUES[name], itertools.count())
    return bench.measure(cases, turns=5, seconds=seconds)


def measure_queues(bench: Bench) -> str:
    results = compare_queues(bench, [name for name in QUEUES if name != RELEASE], seconds=150)
    rates = ("single/s", "batch/s", "throughput/s")
    return format_table(
        ["Queue", "Jobs", "Single submissions/s", "Batch submissions/s", "Throughput, jobs/s", "Submit to start"],
        *(
            [name, f"{queue.jobs:,}", *(results.value(name, rate) for rate in rates), results.value(name, "ms", "ms")]
            for name, queue in QUEUES.items()
            if name != RELEASE
        ),
    )


def measure_rates(bench: Bench) -> str:
    results = compare_queues(bench, ["PGQueuer", "Blixard", RELEASE], seconds=90)
    rows = {
        "Single submissions, `f.submit`": "single/s",
        "Single submissions, `Client.submit`": "client/s",
        "Batch submissions": "batch/s",
        "Drain, with start-up": "drain/s",
    }
    return format_table(
        ["Jobs per second", "Blixard", "Ratio to PGQueuer", f"Ratio to {RELEASE}"],
        *(
            [title, results.value("Blixard", rate), *(results.ratio("Blixard", b, rate) for b in ("PGQueuer", RELEASE))]
            for title, rate in rows.items()
        ),
    )


def measure_apps(bench: Bench) -> str:
    installed = replace(QUEUES["Blixard"], module="installed")
    previous = replace(installed, install=environments.release)
    slow = {"Installed app": installed, f"Installed app, {RELEASE}": previous, "PGQueuer": QUEUES["PGQueuer"]}
    noop = {"Installed": installed, f"Installed, {RELEASE}": previous, "Uploaded": QUEUES["Blixard"]}
    for queue in slow.values():
        queue.install()
    measure = functools.partial(measure_queue, bench, turns=itertools.repeat(0))
    cases = {
        name: functools.partial(measure, replace(queue, jobs=2_000), concurrency=500) for name, queue in slow.items()
    }
    cases |= {name: functools.partial(measure, queue) for name, queue in noop.items()}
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
