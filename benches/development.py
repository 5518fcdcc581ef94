"""What developers wait for: submissions with many local modules, unit tests and long listings."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from benches.harness import Bench, Command
from benches.results import Cases, Figures, format_table

FUNCTIONS = "".join(f"def scale{n}(values):\n    return [abs(each) * {n} for each in values]\n\n\n" for n in range(40))
SESSION = "A session's submission, with 50 local modules"
RUN = "`blixard run`, with 500 local modules"
INLINE = "An `inline` block with one job"
LISTING = "`blixard jobs --all --json`, with 20,000 jobs"


def write_project(bench: Bench, modules: int) -> Path:
    """Write a package of modules with 160 lines each, and a script that imports them all."""
    project = bench.new_directory()
    (project / "package").mkdir()
    for number in range(modules):
        (project / f"package/module{number}.py").write_text(FUNCTIONS)
    (project / "package/__init__.py").write_text("".join(f"from . import module{n}\n" for n in range(modules)))
    (project / "script.py").write_text("import package\nprint(package.module0.scale2([3]))\n")
    return project


def measure_version(bench: Bench, venv: Path) -> Figures:
    python, blixard = venv / "bin/python", venv / "bin/blixard"
    small, large = write_project(bench, bench.size(50, 2)), write_project(bench, bench.size(500, 2))
    jobs = bench.size(20_000, 10)
    source = (bench.directory / "programs/session.py").read_text()
    with bench.serve(venv) as server:

        def time_second_run(command: Command, directory: Path) -> float:
            bench.run(command, server.env, cwd=directory)
            _, figures = bench.run(command, server.env, cwd=directory)
            return figures["s"]

        run = time_second_run([blixard, "run", "script.py"], large)
        output, _ = bench.run([python, "-c", source, str(jobs)], server.env, cwd=small)
        session = json.loads(output)
        seconds = {
            SESSION: session["submission"],
            RUN: run,
            INLINE: session["inline"],
            LISTING: time_second_run([blixard, "jobs", "--all", "--json", "--queue", "unserved"], small),
        }
    return {name: 1000 * value for name, value in seconds.items()}


def measure_development(bench: Bench) -> str:
    versions = bench.install_versions()
    cases: Cases = {f"Blixard{suffix}": partial(measure_version, bench, venv) for suffix, venv in versions.items()}
    results = bench.measure(cases, turns=3, seconds=60)
    rows = ([name, results.value("Blixard", name, "ms")] for name in (SESSION, RUN, INLINE, LISTING))
    return format_table(["Action", "Time"], *rows)
