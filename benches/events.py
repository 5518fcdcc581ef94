"""Many stored events, read through the SDK and delivered to a webhook."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from benches.harness import Bench, Command
from benches.results import Cases, Figures, format_table

EVENTS = 20_000
DELIVERIES = 2_000
CASE = "Events"
ROWS = {"read": f"Reading {EVENTS:,} events", "deliver": f"{DELIVERIES:,} webhook deliveries on loopback"}


def run_program(bench: Bench, venv: Path) -> Figures:
    sizes = [str(bench.size(EVENTS, 100)), str(bench.size(DELIVERIES, 10))]
    command: Command = [venv / "bin/python", "read_events.py", *sizes]
    with bench.serve(venv, "--no-worker", env={"BLIXARD_WEBHOOKS__ALLOW_PRIVATE": "true"}) as server:
        output, _ = bench.run(command, {"BLIXARD_SERVER": server.url})
    return dict(json.loads(output))


def measure_events(bench: Bench) -> str:
    versions = bench.install_versions()
    cases: Cases = {CASE + suffix: partial(run_program, bench, venv) for suffix, venv in versions.items()}
    results = bench.measure(cases, turns=3, seconds=30)
    return format_table(["Case", "Time"], *([title, results.value(CASE, name, "s")] for name, title in ROWS.items()))
