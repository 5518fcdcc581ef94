"""Blixard against other durable queues. ``peers/driver.py`` measures one queue on a new store."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from benches import environments
from benches.environments import RELEASE
from benches.harness import Bench, Command, free_port
from benches.results import Figures, format_table

JOBS = 10_000


@contextlib.contextmanager
def start_blixard(bench: Bench, venv: Path) -> Iterator[str]:
    with bench.serve(venv, "--no-worker") as server:
        yield server.url


@contextlib.contextmanager
def start_postgres(bench: Bench, _: Path) -> Iterator[str]:
    """The default settings sync every commit."""
    postgres, data, port = environments.postgres(), bench.new_directory(), free_port()
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    if user:
        shutil.chown(data, user)
    bench.run([postgres.with_name("initdb"), "-D", data, "-U", "bench", "-E", "UTF8", "--no-locale"], user=user)
    with bench.start([postgres, "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", data], user=user) as process:
        process.wait_for_output("(ready to accept connections)")
        yield f"postgresql://bench@127.0.0.1:{port}/postgres"


@contextlib.contextmanager
def start_redis(bench: Bench, _: Path) -> Iterator[str]:
    port = str(free_port())
    durable = ["--dir", str(bench.new_directory()), "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    with bench.start([environments.redis(), "--bind", "127.0.0.1", "--port", port, *durable]) as process:
        process.wait_for_output("(Ready to accept connections)")
        yield f"redis://127.0.0.1:{port}/0"


@contextlib.contextmanager
def start_sqlite(bench: Bench, _: Path) -> Iterator[str]:
    yield str(bench.new_directory() / "queue.db")


@dataclass(frozen=True)
class Queue:
    module: str
    install: Callable[[], Path]
    start_store: Callable[[Bench, Path], contextlib.AbstractContextManager[str]]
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


def measure_queue(bench: Bench, queue: Queue, turns: Iterator[int], concurrency: int = 0) -> Figures | None:
    if next(turns) % 2 and queue.jobs < JOBS:
        return None
    venv = queue.install()
    with queue.start_store(bench, venv) as url:
        directory = bench.new_directory()
        env = {
            "BENCH_STORE": url,
            "BENCH_CONCURRENCY": str(concurrency),
            "BENCH_RUN_LOG": str(directory / "runs"),
            "BLIXARD_STORAGE__DATA_DIR": str(directory / "worker"),
            "PATH": f"{venv / 'bin'}:{os.environ['PATH']}",
        }
        command: Command = [venv / "bin/python", "driver.py", f"bench_{queue.module}", str(bench.size(queue.jobs, 40))]
        output, _ = bench.run(command, env, cwd=bench.directory / "peers")
    figures: Figures = json.loads(output.splitlines()[-1])
    return figures


def measure_queues(bench: Bench) -> str:
    for queue in QUEUES.values():
        queue.install()
    cases = {name: functools.partial(measure_queue, bench, queue, itertools.count()) for name, queue in QUEUES.items()}
    results = bench.measure(cases, turns=5, seconds=170)
    rates = ("single/s", "batch/s", "throughput/s")
    comparison = format_table(
        ["Queue", "Jobs", "Single submissions/s", "Batch submissions/s", "Throughput, jobs/s", "Submit to start"],
        *(
            [name, f"{queue.jobs:,}", *(results.value(name, rate) for rate in rates), results.value(name, "ms", "ms")]
            for name, queue in QUEUES.items()
            if name != RELEASE
        ),
    )
    rows = {
        "Single submissions, `f.submit`": "single/s",
        "Single submissions, `Client.submit`": "client/s",
        "Batch submissions": "batch/s",
        "Drain, with start-up": "drain/s",
    }
    ratios = format_table(
        ["Jobs per second", "Blixard", "Ratio to PGQueuer", f"Ratio to {RELEASE}"],
        *(
            [title, results.value("Blixard", rate), *(results.ratio("Blixard", b, rate) for b in ("PGQueuer", RELEASE))]
            for title, rate in rows.items()
        ),
    )
    return f"{comparison}\n\n{ratios}"


def measure_apps(bench: Bench) -> str:
    installed = replace(QUEUES["Blixard"], module="installed")
    slow = {"Installed app": installed, "PGQueuer": QUEUES["PGQueuer"]}
    noop = {"Installed": installed, "Uploaded": QUEUES["Blixard"]}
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
