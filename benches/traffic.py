"""An installed app under steady traffic, on an aged store, with many keys, and in a cluster."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from benches import environments
from benches.harness import TIMEOUT, Bench
from benches.queues import QUEUES, Queue, Store, install_queues, run_driver
from benches.results import PREVIOUS, Figures, Results, find_percentile, format_table
from blixard.core.storage.sqlite.migrator import load_migrations
from tests.support import own_user
from tests.support.environments import create_once

INSTALLED = replace(QUEUES["Blixard"], module="installed")
KEYS = 10_000
JOBS_PER_OLD_KEY = 10
SERVER_RATE = 200
LOW_RATE = 100
CLUSTER_RATE = 50
STEADY_SECONDS = 4


def fill_store(bench: Bench, kind: str, keys: int, jobs_per_key: int) -> Queue:
    """Return the installed app on a server that always starts with a copy of the same filled store."""
    venv = INSTALLED.install()

    def fill(directory: Path) -> None:
        with INSTALLED.start_store(bench, venv) as store:
            run_driver(bench, venv, store, "fill_keys.py", directory / "data", kind, keys, jobs_per_key, timeout=600)

    # Filling takes longer than measuring, so the store is reused for a day, unless the schema changes.
    migrations = load_migrations(environments.ROOT / "src/blixard/core/storage/migrations")
    digests = [migration.digest for migration in migrations]
    state = f"{digests} {time.strftime('%F')}"
    original = create_once(f"bench-store-{kind}-{keys}-{jobs_per_key}", state, fill) / "data"

    @contextlib.contextmanager
    def start_copy(bench: Bench, venv: Path) -> Iterator[Store]:
        directory = shutil.copytree(original, bench.new_directory() / "data")
        bench.run([venv / "bin/blixard", "--data-dir", directory, "store", "resume"])
        os.sync()
        with bench.serve(venv, "--no-worker", env={"BLIXARD_STORAGE__DATA_DIR": str(directory)}) as server:
            yield Store(server.url, server.pid, finished_jobs=keys * jobs_per_key if kind == "aged" else 0)

    return replace(INSTALLED, start_store=start_copy)


def run_traffic(bench: Bench, case: str, queue: Queue, *, rate: int, singles: int, batched: int = 0) -> Figures:
    venv = queue.install()
    counts = [bench.size(count, count // 20) for count in (rate * STEADY_SECONDS, singles, batched)]
    with queue.start_store(bench, venv) as store:
        figures = run_driver(bench, venv, store, "traffic.py", f"bench_{queue.module}", store.pid, rate, *counts)
    latencies = figures.pop("latencies")
    bench.results.latencies.setdefault(case, []).extend(latencies)
    return {**figures, "median ms": find_percentile(latencies, 50), "p99 ms": find_percentile(latencies, 99)}


def format_steady(results: Results, rate: int, names: Iterable[str]) -> str:
    rows = []
    for name in names:
        cpu_times = [results.value(name, figure, "ms") for figure in ("store ms", "total ms")]
        ratio = results.ratio(name, "PGQueuer", "total ms")
        rows.append([name, *cpu_times, ratio, results.latency(name, 50), results.latency(name, 99)])
    header = [f"{rate} jobs/s", "Store's CPU time", "Total CPU time", "Ratio to PGQueuer", "Median latency", "p99"]
    return format_table(header, *rows)


def measure_low_rate(bench: Bench) -> str:
    queues = {"Blixard": INSTALLED, "PGQueuer": QUEUES["PGQueuer"]}
    installed = install_queues(bench, queues, "Blixard")
    cases = {
        name: partial(run_traffic, bench, name, queue, rate=LOW_RATE, singles=0) for name, queue in installed.items()
    }
    results = bench.measure(cases, turns=5, seconds=120)
    return format_steady(results, LOW_RATE, queues)


def measure_steady(bench: Bench) -> str:
    queues = {
        "Blixard": INSTALLED,
        "Blixard, aged store": fill_store(bench, "aged", bench.size(KEYS, 200), JOBS_PER_OLD_KEY),
        "Blixard, a limit and 20 shares": replace(INSTALLED, module="limited"),
        "PGQueuer": QUEUES["PGQueuer"],
    }
    installed = install_queues(bench, queues, "Blixard")
    cases = {
        name: partial(run_traffic, bench, name, queue, rate=SERVER_RATE, singles=800)
        for name, queue in installed.items()
    }
    results = bench.measure(cases, turns=5, seconds=120)
    steady = format_steady(results, SERVER_RATE, queues)
    unpaced = format_table(
        ["Four clients without pauses", "Single submissions/s", "Finished jobs/s", "Ratio to PGQueuer"],
        *(
            [
                name,
                *(results.value(name, figure) for figure in ("submitted/s", "finished/s")),
                results.ratio(name, "PGQueuer", "finished/s"),
            ]
            for name in queues
        ),
    )
    return f"{steady}\n\n{unpaced}"


def measure_backlogs(bench: Bench) -> str:
    count = bench.size(KEYS, 200)

    def drain(queue: Queue) -> Figures:
        with queue.start_store(bench, queue.install()) as store:
            return run_driver(bench, queue.install(), store, "backlog.py", count)

    kinds = {"Plain jobs": "plain", "A tenant each": "tenants", "A tag each": "tags"}
    cases = {name: partial(drain, fill_store(bench, kind, count, 1)) for name, kind in kinds.items()}
    results = bench.measure(cases, turns=5, seconds=50)
    return format_table(
        [f"{count:,} waiting jobs", "Throughput, jobs/s", "Ratio"],
        *([name, results.value(name, "jobs/s"), results.ratio(name, "Plain jobs", "jobs/s")] for name in kinds),
    )


@contextlib.contextmanager
def start_cluster(bench: Bench, venv: Path) -> Iterator[Store]:
    """Yield the leader's address, and the parent process of all nodes."""
    with bench.cluster(venv) as cluster, own_user.client(timeout=TIMEOUT) as client:
        yield Store(cluster.find_leader(client)["url"], cluster.process.popen.pid)
        cluster.kill()


def measure_cluster(bench: Bench) -> str:
    versions = {"Blixard": environments.checkout_with_cluster}
    if bench.compare:
        versions["Blixard" + PREVIOUS] = environments.release_with_cluster
    cases = {}
    for name, install in versions.items():
        install()
        queue = replace(INSTALLED, install=install, start_store=start_cluster)
        cases[name] = partial(run_traffic, bench, name, queue, rate=CLUSTER_RATE, singles=300, batched=4_000)
    results = bench.measure(cases, turns=3, seconds=120)
    return format_table(
        ["Cluster of three nodes", "Result"],
        [f"Nodes' CPU time per job at {CLUSTER_RATE} jobs/s", results.value("Blixard", "store ms", "ms")],
        ["Median latency", results.latency("Blixard", 50)],
        ["p99 latency", results.latency("Blixard", 99)],
        ["Finished jobs/s, submitted singly by four clients", results.value("Blixard", "finished/s")],
        ["Finished jobs/s, submitted in batches", results.value("Blixard", "batch finished/s")],
    )
