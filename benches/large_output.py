"""Many printed lines, and a large file through a job's standard streams and a persistent sandbox."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path

from benches.harness import Bench, Command
from benches.results import Cases, Figures, format_table

LINES = 200_000
MEGABYTES = 100
CASE = "Large output"
ROWS = {
    "sandboxed": f"{LINES:,} printed lines, in a sandbox",
    "installed": f"{LINES:,} printed lines, in an installed app",
    "cat": f"{MEGABYTES} MB through `blixard run -- cat`",
    "write": f"{MEGABYTES} MB to a persistent sandbox",
    "read": f"{MEGABYTES} MB from a persistent sandbox",
}


def run_program(bench: Bench, venv: Path) -> Figures:
    sizes = [str(bench.size(LINES, 100)), str(bench.size(MEGABYTES, 1))]
    command: Command = [venv / "bin/python", "large_output.py", *sizes]
    with bench.serve(venv, "--app", "chatter:installed") as server:
        output, _ = bench.run(command, {"BLIXARD_SERVER": server.url})
    shutil.rmtree(server.env["BLIXARD_STORAGE__DATA_DIR"], ignore_errors=True)
    return dict(json.loads(output))


def measure_large_output(bench: Bench) -> str:
    versions = bench.install_versions()
    cases: Cases = {CASE + suffix: partial(run_program, bench, venv) for suffix, venv in versions.items()}
    results = bench.measure(cases, turns=3, seconds=45)
    return format_table(["Case", "Time"], *([title, results.value(CASE, name, "s")] for name, title in ROWS.items()))
