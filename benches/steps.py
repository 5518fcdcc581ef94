"""The cost of a workflow's durable step, beside DBOS on PostgreSQL."""

from __future__ import annotations

import functools
from pathlib import Path

import psutil

from benches import environments
from benches.harness import Bench, Command, check
from benches.queues import start_postgres
from benches.results import Figures, format_table

STEPS = 2_000
ROWS = 200_000


def read_cpu_seconds() -> float:
    """Return the CPU time of all processes that the benchmark has started, including those that have exited."""
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:4]) for process in (own, *own.children(recursive=True)))


def time_steps(bench: Bench, venv: Path, program: str, env: dict[str, str]) -> Figures:
    """Return the time and CPU time per step, after subtracting those of a workflow without steps.

    Also time a workflow whose one step has a large result.
    """

    def run(count: int, workflow: str = "total") -> Figures:
        before = read_cpu_seconds()
        output, _ = bench.run([venv / "bin/python", program, workflow, str(count)], env, cwd=bench.directory / "peers")
        seconds, result = output.split()[-2:]
        check(int(result), count * (count - 1) if workflow == "total" else count)
        return {"ms": 1_000 * float(seconds), "CPU ms": 1_000 * (read_cpu_seconds() - before)}

    count = bench.size(STEPS, 20)
    run(1)  # This waits for the worker, or creates the tables.
    empty = run(0)
    per_step = {figure: (value - empty[figure]) / count for figure, value in run(count).items()}
    return {**per_step, "large ms": run(bench.size(ROWS, 20), "load")["ms"]}


def measure_blixard(bench: Bench) -> Figures:
    venv = environments.checkout()
    with bench.serve(venv, "--no-worker") as server:
        env = {"BLIXARD_SERVER": server.url, "BLIXARD_STORAGE__DATA_DIR": str(bench.new_directory())}
        worker: Command = [venv / "bin/blixard", "worker", "--app", "steps_blixard:app", "--processes", "1"]
        with bench.start(worker, env, cwd=bench.directory / "peers"):
            return time_steps(bench, venv, "steps_blixard.py", env)


def measure_dbos(bench: Bench) -> Figures:
    venv = environments.peers()
    with start_postgres(bench, venv) as store:
        return time_steps(bench, venv, "steps_dbos.py", {"BENCH_STORE": store.url})


def measure_steps(bench: Bench) -> str:
    cases = {"Blixard": functools.partial(measure_blixard, bench), "DBOS": functools.partial(measure_dbos, bench)}
    results = bench.measure(cases, turns=3, seconds=90)
    rows = {
        f"One of {STEPS:,} steps": "ms",
        "Its CPU time in all processes": "CPU ms",
        f"A step that returns {ROWS:,} rows": "large ms",
    }
    return format_table(
        ["", "Blixard, installed app", "DBOS on PostgreSQL", "Ratio"],
        *(
            [title, *(results.value(name, figure, "ms") for name in cases), results.ratio("Blixard", "DBOS", figure)]
            for title, figure in rows.items()
        ),
    )
