"""A web application that submits jobs, on a server or cluster that it shares with one heavy workload."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benches import environments
from benches.harness import TIMEOUT, Bench, Command, Server
from benches.results import Cases, Figures, format_table
from tests.support import own_user

NEIGHBORS = {
    "idle": (1, "None"),
    "fan_in": (300, "{:,} jobs that each take a map's 10,000 results"),
    "unique_replace": (5_000, "A transaction that replaces {:,} unique jobs"),
    "arguments_run": (5_000, "{:,} jobs with arguments of 60 KB"),
    "result_pages": (10, "{:,} readers of a map with results of 60 KB"),
    "schedules": (5_000, "{:,} schedules on one second"),
    "waiters": (1_000, "{:,} clients that each wait for a job"),
    "gathers": (100, "{:,} clients that each wait for 1,000 jobs"),
    "same_process": (1_000, "A process that awaits {:,} results"),
    "overload_batches": (200, "{:,} clients that submit batches of 1,000"),
    "overload_clients": (2_000, "{:,} clients that submit single jobs"),
    "large_job": (200, "A large job among {:,} small ones"),
    "transfer": (1_024, "An upload and a download of {:,} MiB"),
}
"""The size and description of each function in ``programs/neighbors/heavy.py``."""
ON_CLUSTER = ("fan_in", "unique_replace", "waiters", "overload_batches")
COLUMNS = {
    "Median submission": ("median ms", "ms"),
    "Slowest submission": ("slowest ms", "ms"),
    "Latest timer": ("timer ms", "ms"),
    "Longest callback": ("callback ms", "ms"),
    "Longest write": ("write ms", "ms"),
    "Peak memory": ("MiB", "MiB"),
}


@contextlib.contextmanager
def start_server(bench: Bench, venv: Path, directory: Path) -> Iterator[Server]:
    command: Command = [venv / "bin/python", "neighbors/probe.py", "serve", "--no-worker", "--port", "0"]
    env = {"BLIXARD_STORAGE__DATA_DIR": str(bench.new_directory()), "RECORDS": str(directory / "records")}
    with bench.start(command, env) as process:
        yield Server(process.popen.pid, process.wait_for_output(r"(http://[\d.]+:\d+)\D"), {})


@contextlib.contextmanager
def start_follower(bench: Bench, venv: Path) -> Iterator[Server]:
    with bench.cluster(venv) as cluster, own_user.client(timeout=TIMEOUT) as client:
        leader = cluster.find_leader(client)
        follower = next(node for node in cluster.nodes if node is not leader)
        yield Server(follower["pid"], follower["url"], {})
        cluster.kill()


def run_neighbor(bench: Bench, venv: Path, name: str, size: int, *, is_cluster: bool) -> Figures:
    directory = bench.new_directory()
    with start_follower(bench, venv) if is_cluster else start_server(bench, venv, directory) as server:
        env = {
            "BLIXARD_SERVER": server.url,
            "BLIXARD_STORAGE__DATA_DIR": str(directory / "data"),
            "RECORDS": str(directory / "records"),
            "BENCH_TOKEN": own_user.create_token(server.url),
            "SERVER_PID": str(server.pid),
            "LOAD_SECONDS": str(bench.size(12, 2)),
        }
        command: Command = [venv / "bin/python", "heavy.py", name, str(size)]
        output, _ = bench.run(command, env, timeout=5 * TIMEOUT, cwd=bench.directory / "programs/neighbors")
    return json.loads(output)


def measure_neighbors(bench: Bench) -> str:
    venv = environments.checkout_with_cluster()
    cases: Cases = {}
    titles = {}
    for suffix, names in ("", NEIGHBORS), (", cluster", ON_CLUSTER):
        for name in names:
            full_size, title = NEIGHBORS[name]
            size = bench.size(full_size, full_size // 20 + 1)
            cases[name + suffix] = partial(run_neighbor, bench, venv, name, size, is_cluster=bool(suffix))
            titles[name + suffix] = title.format(size) + suffix
    results = bench.measure(cases, turns=1, seconds=600)
    rows = [[title, *(results.value(case, *column) for column in COLUMNS.values())] for case, title in titles.items()]
    own_submission = results.value("same_process", "own submission ms", "ms")
    overtaking = results.value("large_job", "small jobs").partition(".")[0]
    return (
        f"{format_table(['Neighbor', *COLUMNS], *rows)}\n\n"
        f"The process that awaits results submits a job in {own_submission}. The large job finishes after {overtaking} "
        "small ones."
    )
