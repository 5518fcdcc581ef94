"""Measure Blixard and its peers, and print the tables of docs/reference/measurements.md.

The first run installs the peers into the cache. Progress goes to stderr, and the raw figures to a JSON file.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import platform
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from benches import (
    agent_runs,
    celery_apps,
    development,
    events,
    images,
    inference,
    large_output,
    large_store,
    live_jobs,
    maps,
    neighbors,
    persistent,
    queues,
    runs,
    sequences,
    server,
    steps,
    traffic,
    transfers,
    vm_sandboxes,
)
from benches.environments import RELEASE, ROOT
from benches.harness import Bench
from benches.headline import HEADLINE_SECTIONS, format_headline
from benches.results import Results, format_comparison, replace_block, report
from blixard import __version__

PAGE = ROOT / "docs/reference/measurements.md"
README = ROOT / "README.md"
MAX_BUSY_PERCENT = 10
SECTIONS: dict[str, Callable[[Bench], str]] = {
    "queues": queues.measure_queues,
    "apps": queues.measure_apps,
    "celery": celery_apps.measure_celery,
    "low-rate": traffic.measure_low_rate,
    "steady": traffic.measure_steady,
    "backlogs": traffic.measure_backlogs,
    "cluster": traffic.measure_cluster,
    "sandboxes": maps.measure_sandboxes,
    "grants": maps.measure_grants,
    "files": maps.measure_files,
    "fits": maps.measure_fits,
    "inference": inference.measure_inference,
    "transfers": transfers.measure_transfers,
    "large-output": large_output.measure_large_output,
    "events": events.measure_events,
    "runs": runs.measure_runs,
    "django-runs": runs.measure_django_runs,
    "workflows": maps.measure_workflows,
    "steps": steps.measure_steps,
    "live-jobs": live_jobs.measure_live_jobs,
    "agents": agent_runs.measure_agents,
    "sequences": sequences.measure_sequences,
    "development": development.measure_development,
    "startup": server.measure_startup,
    "memory": server.measure_memory,
    "sandbox-memory": server.measure_sandbox_memory,
    "workers": server.measure_workers,
    "connected-workers": server.measure_connected_workers,
    "images": images.measure_images,
    "dashboard": server.measure_dashboard,
    "incident": server.measure_incident,
    "large-store": large_store.measure_large_store,
    "neighbors": neighbors.measure_neighbors,
    "persistent": persistent.measure_persistent,
    "failover": server.measure_failover,
    "vms": server.measure_vms,
    "vm-sandboxes": vm_sandboxes.measure_vm_sandboxes,
}
"""Each function measures a section and returns its tables."""


def describe_cpu() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return model[1] if model else platform.machine()


def describe_machine() -> str:
    return (
        f"{len(os.sched_getaffinity(0))} cores, "
        f"{platform.freedesktop_os_release()['PRETTY_NAME']}, Python {platform.python_version()}."
    )


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benches", description=__doc__)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"{', '.join(SECTIONS)}; default: all")
    parser.add_argument("--only", default="", metavar="REGEX", help="measure only the cases whose names match")
    parser.add_argument(
        "--turns", type=int, help="replace each section's number of turns; its time limit still applies"
    )
    parser.add_argument("--quick", action="store_true", help="one turn with tiny sizes, to set up and check everything")
    parser.add_argument("--compare", action="store_true", help=f"also measure {RELEASE}, and print the ratios to it")
    parser.add_argument("--write", action="store_true", help="also update the benchmarks page and the README")
    parser.add_argument("--json", type=Path, default=ROOT / "build/bench.json", help="default: build/bench.json")
    options = parser.parse_args()
    if unknown := set(options.sections) - SECTIONS.keys():
        parser.error(f"there is no section {min(unknown)!r}; choose from {', '.join(SECTIONS)}")
    if options.write and (options.quick or options.only):
        parser.error("--write needs complete measurements; remove --quick and --only")
    return options


def publish(name: str, text: str, *, write: bool, page: Path = PAGE) -> None:
    print(f"{text}\n", flush=True)
    if write:
        page.write_text(replace_block(page.read_text(), name, text))


def main() -> int:
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers, as after Ctrl-C
    options.json.parent.mkdir(parents=True, exist_ok=True)
    publish("machine", describe_machine(), write=options.write)
    # Each section has a caption, because sections can be measured at different times.
    caption = f"Blixard {__version__} on {describe_cpu()}."
    raw: dict[str, object] = {"caption": caption, "machine": describe_machine(), "quick": options.quick}
    summary, failed = [], False
    measured: dict[str, Results] = {}
    for name in options.sections or SECTIONS:
        report(f"== {name}")
        started, busy = time.monotonic(), psutil.cpu_percent(0.5)
        warning = f"; warning: the machine was not idle ({busy:.0f}% busy)" if busy > MAX_BUSY_PERCENT else ""
        if warning:
            report(f" {warning[1:]}")
        # Sandboxes have their own /tmp, and the host's may be in memory, where syncing costs nothing.
        with tempfile.TemporaryDirectory(prefix="bench-", dir="/var/tmp", ignore_cleanup_errors=True) as directory:
            bench = Bench(
                Path(directory), quick=options.quick, only=options.only, turns=options.turns, compare=options.compare
            )
            try:
                tables = SECTIONS[name](bench)
                publish(name, f"{tables}\n\n{caption}", write=options.write and not bench.results.errors)
            except Exception as error:  # noqa: BLE001 - the other sections still count
                bench.results.fail(name, error)
        seconds, results = time.monotonic() - started, bench.results
        if comparison := format_comparison(results, RELEASE):
            print(f"{comparison}\n", flush=True)
        if not results.errors:
            measured[name] = results
        raw[name] = {"seconds": seconds, "busy_percent": busy, **dataclasses.asdict(results)}
        options.json.write_text(json.dumps(raw, indent=1))
        summary.append(f"{name}: {seconds:.0f} s, turns: {len(results.turns)}, errors: {len(results.errors)}{warning}")
        failed |= bool(results.errors)
    if measured.keys() >= HEADLINE_SECTIONS:
        publish("headline", f"{format_headline(measured)}\n\n{caption}", write=options.write, page=README)
    report("\n".join([*summary, f"Raw figures and errors are in {options.json}"]))
    return int(failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
