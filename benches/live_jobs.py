"""Streams and published values, beside DBOS's ``write_stream`` and ``set_event`` on PostgreSQL."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from benches import environments
from benches.harness import Bench, Command
from benches.queues import start_postgres
from benches.results import Figures, format_table

JOBS = 200
Case = tuple[str | int, ...]
"""The arguments of ``live_driver.py``."""


def run_case(bench: Bench, venv: Path, program: str, case: Case, env: dict[str, str]) -> Figures:
    command: Command = [venv / "bin/python", program, *map(str, case)]
    output, _ = bench.run(command, env, timeout=180, cwd=bench.directory / "peers")
    figures: Figures = json.loads(output.splitlines()[-1])
    return figures


def measure_blixard(bench: Bench, case: Case) -> Figures:
    venv = environments.checkout()
    with bench.serve(venv, "--no-worker") as server:
        env = {"BLIXARD_SERVER": server.url, "BLIXARD_STORAGE__DATA_DIR": str(bench.new_directory())}
        options = "--app", "live_blixard:app", "--processes", "1", "--concurrency", str(JOBS)
        with bench.start([venv / "bin/blixard", "worker", *options], env, cwd=bench.directory / "peers"):
            return run_case(bench, venv, "live_blixard.py", case, env)


def measure_dbos(bench: Bench, case: Case) -> Figures:
    venv = environments.peers()
    with start_postgres(bench, venv) as store:
        return run_case(bench, venv, "live_dbos.py", case, {"BENCH_STORE": store.url})


def measure_live_jobs(bench: Bench) -> str:
    seconds, jobs = bench.size(10, 1), bench.size(JOBS, 5)
    shared: dict[str, Case] = {
        "idle": ("paced", 1, seconds),
        "busy": ("paced", jobs, seconds),
        "status": ("statuses", bench.size(1_000, 50)),
    }
    systems = {"Blixard": (measure_blixard, 100_000), "DBOS": (measure_dbos, 5_000)}
    cases = {
        f"{system} {name}": partial(measure, bench, case)
        for system, (measure, values) in systems.items()
        for name, case in {"burst": ("burst", bench.size(values, 500)), **shared}.items()
    }
    results = bench.measure(cases, turns=3, seconds=300)
    rows = [
        ("Values per second from one job", "burst", "values/s", ""),
        ("A reader's delay on an idle server, p50", "idle", "p50 ms", "ms"),
        ("The same, p99", "idle", "p99 ms", "ms"),
        (f"Values per second from {jobs} jobs that each offer 50", "busy", "values/s", ""),
        ("A reader's delay meanwhile, p99", "busy", "p99 ms", "ms"),
        ("Publishing a value", "status", "ms", "ms"),
    ]
    return format_table(
        ["", "Blixard, installed app", "DBOS on PostgreSQL", "Ratio"],
        *(
            [
                title,
                *(results.value(f"{system} {name}", figure, unit) for system in systems),
                results.ratio(f"Blixard {name}", f"DBOS {name}", figure),
            ]
            for title, name, figure, unit in rows
        ),
    )
