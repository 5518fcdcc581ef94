"""What a server costs: the start-up of a command, memory, virtual machines, the dashboard and a cluster's failover."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import psutil

from benches import environments
from benches.harness import TIMEOUT, Bench, Command, Server, check, lengths
from benches.results import Cases, Figures, format_table
from tests.cache import CACHE
from tests.support import own_user

PAGES = {
    "Overview": "",
    "Job list": "jobs",
    "Job list, filtered by state and name": "jobs?filter=state:failed name:kind-7",
    "Job list, filtered by a name that 2,250 tenants use": "jobs?filter=name:ship",
    "Job list, filtered by one tenant": "jobs?filter=key:tenant-7",
    "Job list, with a state and name that no job combines": "jobs?filter=state:cancelled name:kind-7",
    "Job list, filtered by name and end time": "jobs?filter=name:kind-7 ended:7d",
    "Search, first slice": "jobs?filter=contains:nothing",
    "Search, later slice": 'jobs?filter=contains:"order": 0&checked=1',
    "Preview of a cancellation": "jobs/all?action=cancel&filter=name:ship",
    "Problems": "problems",
    "Queues": "queues",
    "Functions": "functions",
    "History of 24 hours": "history?range=24h",
}
OPERATIONS = ("Nothing", "Search", "Cancel", "Retry", "Move", "Delete")
JOB = {"spec": {"name": "failover", "payload": {"kind": "command", "argv": ["true"]}}, "jobs": [{}]}


def measure_startup(bench: Bench) -> str:
    python, served, embedded = "`python -c pass`", "`blixard run --timeout 1m -- true`", "The same without a server"

    def run(command: Command, env: Mapping[str, str] | None = None) -> Figures:
        return {"ms": bench.run(command, env)[1]["s"] * 1e3}

    cases: Cases = {python: partial(run, [environments.checkout() / "bin/python", "-c", "pass"])}
    with contextlib.ExitStack() as servers:
        for suffix, venv in bench.install_versions().items():
            command: Command = [venv / "bin/blixard", "run", "--timeout", "1m", "--", "true"]
            cases[served + suffix] = partial(run, command, servers.enter_context(bench.serve(venv)).env)
            cases[embedded + suffix] = partial(run, command, bench.embedded(venv))
            cases[served + suffix]()
        results = bench.measure(cases, turns=11, seconds=20)
    return format_table(
        ["Command", "Time", "Ratio"],
        [python, results.value(python, "ms", "ms"), ""],
        *([name, results.value(name, "ms", "ms"), results.ratio(name, python, "ms")] for name in (served, embedded)),
    )


def measure_workers(bench: Bench) -> str:
    def run(venv: Path, count: int) -> Figures:
        with bench.serve(venv, "--no-worker") as server:
            numbers = map(str, (server.pid, count, bench.size(6_000, 200)))
            output, _ = bench.run([venv / "bin/python", "fleet.py", server.url, *numbers], timeout=3 * TIMEOUT)
        figures: Figures = json.loads(output)
        return figures

    cases = {
        f"{count} workers{suffix}": partial(run, venv, count)
        for suffix, venv in bench.install_versions().items()
        for count in (2, 200)
    }
    results = bench.measure(cases, turns=7, seconds=280)
    few = "2 workers"
    many = "200 workers"
    return format_table(
        ["Server's CPU time per job", few, many, "Ratio"],
        *(
            [title, *(results.value(n, key, "ms") for n in (few, many)), results.ratio(many, few, key)]
            for title, key in (("One job at a time", "single ms"), ("A backlog", "backlog ms"))
        ),
    )


def measure_connected_workers(bench: Bench) -> str:
    venv = environments.checkout()

    def run(count: int) -> Figures:
        with bench.serve(venv, "--no-worker") as server:
            numbers = map(str, (server.pid, count, bench.size(10, 1)))
            command: Command = [venv / "bin/python", "connected.py", server.url, *numbers]
            output, _ = bench.run(command, timeout=5 * TIMEOUT)
            return {**json.loads(output), "MiB": peak_memory(server.pid)}

    counts = [bench.size(count, count // 100) for count in (200, 1_000, 2_000)]
    cases = {f"{count:,}": partial(run, count) for count in counts}
    results = bench.measure(cases, turns=1, seconds=180)
    columns = (("idle %", "%"), ("busy %", "%"), ("MiB", "MiB"))
    return format_table(
        ["Connected workers", "Server's share of a core, all idle", "All busy", "Server's peak memory"],
        *([name, *(results.value(name, *column).replace(" %", "%") for column in columns)] for name in cases),
    )


def peak_memory(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def measure_memory(bench: Bench) -> str:
    return compare_memory(bench, "without a sandbox", "minimal", bench.size(10_000, 10))


def measure_sandbox_memory(bench: Bench) -> str:
    return compare_memory(bench, "in fresh sandboxes", "standard", bench.size(200, 1))


def compare_memory(bench: Bench, title: str, isolation: str, jobs: int) -> str:
    def run(count: int, venv: Path) -> Figures:
        with bench.serve(venv) as server:
            bench.map(venv, "empty.py:length", lengths(count), "--isolation", isolation, env=server.env)
            children = psutil.Process(server.pid).children()
            (worker,) = (child for child in children if "blixard.execution.worker.program" in child.cmdline())
            return {"server": peak_memory(server.pid), "worker": peak_memory(worker.pid)}

    rows = {f"{count:,} jobs {title}": partial(run, count) for count in (jobs, 10 * jobs)}
    cases = {
        name + suffix: partial(row, venv)
        for name, row in rows.items()
        for suffix, venv in bench.install_versions().items()
    }
    results, processes = bench.measure(cases, turns=1, seconds=140), ("server", "worker")
    return format_table(
        ["Peak memory during a map", "Server", "Worker"],
        *([name, *(results.value(name, process, "MiB") for process in processes)] for name in rows),
    )


def measure_vms(bench: Bench) -> str:
    venv, directory = environments.checkout(), CACHE / "vm"
    modes = {"Fresh VM": ["--isolation", "maximum"], "Service VM, reused between jobs": ["--vm", "service"]}

    def run(server: Server, options: list[str], timeout: float = TIMEOUT) -> Figures:
        output, figures = bench.run([venv / "bin/blixard", "run", *options, "--", "echo", "ok"], server.env, timeout)
        check(output, "ok\n")
        return figures

    with bench.serve(venv, env={"BLIXARD_VM__DIRECTORY": str(directory), "BLIXARD_VM__POOL": "0"}) as server:
        for options in modes.values():
            run(server, options, timeout=600)  # may build the guest image and its template
        cases = {name: partial(run, server, options) for name, options in modes.items()}
        results = bench.measure(cases, turns=7, seconds=12)
    has_kvm = (directory / "kvm.json").exists() and json.loads((directory / "kvm.json").read_text())["works"]
    return format_table(
        [f"`blixard run` in QEMU, {'with' if has_kvm else 'without'} KVM", "Time"],
        *([name, results.value(name, "s", "s")] for name in modes),
    )


def measure_dashboard(bench: Bench) -> str:
    venv, directory, count = environments.checkout(), bench.new_directory(), bench.size(1_000_000, 2_000)
    bench.run([venv / "bin/python", "fill_store.py", directory, str(count * 7 // 10)], timeout=120)
    bench.run([venv / "bin/python", "fill_backlog.py", directory, str(count * 3 // 10)], timeout=120)
    with (
        bench.serve(venv, "--no-worker", env={"BLIXARD_STORAGE__DATA_DIR": str(directory)}) as server,
        server.connect("/ui/") as client,
    ):

        def load(page: str) -> Figures:
            return {"ms": client.get(page).raise_for_status().elapsed.total_seconds() * 1e3}

        results = bench.measure({name: partial(load, page) for name, page in PAGES.items()}, turns=15, seconds=25)
    return format_table(
        [f"Dashboard with {count:,} jobs", "Response time"],
        *([name, results.value(name, "ms", "ms")] for name in PAGES),
    )


def measure_incident(bench: Bench) -> str:
    """Each turn changes the jobs of another queue, so there are at most four."""
    venv, directory, count = environments.checkout(), bench.new_directory(), bench.size(1_000_000, 2_000)
    bench.run([venv / "bin/python", "fill_store.py", directory, str(count)], timeout=120)
    queues = iter(("queue-1", "queue-2", "queue-3", "queue-0"))
    with bench.serve(venv, "--no-worker", env={"BLIXARD_STORAGE__DATA_DIR": str(directory)}) as server:
        # This counts the new jobs' history, which would otherwise happen during the first measurement.
        own_user.get(f"{server.url}/api/v1/history", timeout=TIMEOUT).raise_for_status()
        env = {"BENCH_TOKEN": own_user.create_token(server.url)}

        def run() -> Figures:
            output, _ = bench.run(
                [venv / "bin/python", "incident.py", server.url, next(queues)], env, timeout=3 * TIMEOUT
            )
            cases = json.loads(output)
            for figures in cases.values():
                figures["ratio"] = figures["p99 ms"] / cases[OPERATIONS[0]]["p99 ms"]
            return {f"{name} {key}": value for name, figures in cases.items() for key, value in figures.items()}

        results = bench.measure({"incident": run}, turns=3, seconds=150)
    columns = (("jobs/s", ""), ("page ms", "ms"), ("p50 ms", "ms"), ("p99 ms", "ms"), ("ratio", ""))
    return format_table(
        [f"Submissions with {count:,} jobs, during", "Jobs/s", "Slowest page", "Median", "p99", "Ratio of p99"],
        *([name, *(results.value("incident", f"{name} {key}", unit) for key, unit in columns)] for name in OPERATIONS),
    )


def measure_failover(bench: Bench) -> str:
    venv, name = environments.checkout_with_cluster(), "From `kill -9` of the leader to the next accepted job"
    blixard = venv / "bin/blixard"
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(own_user.client(timeout=TIMEOUT))
        cluster = stack.enter_context(bench.cluster(venv))

        def fail_over() -> Figures:
            leader = cluster.find_leader(client)
            survivor = next(node for node in cluster.nodes if node is not leader)
            os.kill(leader["pid"], signal.SIGKILL)
            started = time.perf_counter()
            cluster.process.wait_until(lambda: client.post(f"{survivor['url']}/api/v1/jobs", json=JOB).is_success)
            seconds = time.perf_counter() - started
            node = stack.enter_context(bench.start([blixard, "--data-dir", leader["data_dir"], "serve", "--no-worker"]))
            leader["pid"] = node.popen.pid
            node.wait_for_output("(listening on)")
            return {"s": seconds}

        results = bench.measure({name: fail_over}, turns=5, seconds=26)
        cluster.kill()
    return format_table(
        ["Cluster of three nodes", "Median", "Worst"],
        [name, results.value(name, "s", "s"), results.value(name, "s", "s", max)],
    )
