"""Checkpoints, a download, and an input and artifacts of many files, beside hashing, copying and syncing them."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import time
from functools import partial
from pathlib import Path

from benches.harness import Bench, Command
from benches.results import Cases, Figures, format_table
from benches.server import peak_memory

CHECKPOINT_MIB = 256
SMALL_CHECKPOINT_MIB = 32
FILES = 2_000
FILE_BYTES = 4_096
CHECKPOINT = f"Checkpoint of {CHECKPOINT_MIB} MiB"
SMALL_CHECKPOINT = f"Checkpoint of {SMALL_CHECKPOINT_MIB} MiB"
DOWNLOAD = f"Download of an artifact of {CHECKPOINT_MIB} MiB"
INPUT = f"Input of {FILES:,} files"
ARTIFACTS = f"Storing {FILES:,} artifacts"
BASELINE = ", copied"
ROWS = (
    (CHECKPOINT, CHECKPOINT, "s"),
    ("The next one, with 1 MiB changed", CHECKPOINT, "next s"),
    ("Restore", CHECKPOINT, "restore s"),
    (DOWNLOAD, DOWNLOAD, "s"),
    (INPUT, INPUT, "s"),
    (ARTIFACTS, ARTIFACTS, "s"),
    ("Downloading them", ARTIFACTS, "download s"),
)
"""The title, case and figure of each row."""


def create_files(bench: Bench, count: int, size: int) -> Path:
    directory = bench.new_directory()
    for number in range(count):
        (directory / str(number)).write_bytes(os.urandom(size))
    return directory


def copy_files(bench: Bench, source: Path) -> Figures:
    target = bench.new_directory()
    started = time.perf_counter()
    for path in source.iterdir():
        with path.open("rb") as original:
            digest = hashlib.file_digest(original, "sha256").hexdigest()
        with shutil.copyfile(path, target / digest).open("rb") as copy:
            os.fsync(copy.fileno())
    seconds = time.perf_counter() - started
    shutil.rmtree(target)
    return {figure: seconds for _, _, figure in ROWS}  # A ratio compares figures of the same name.


def run_job(bench: Bench, venv: Path, kind: str, argument: object) -> Figures:
    """Run ``transfer.py`` on a new server and a worker with its own disk, and add their peak memory to its figures."""
    command: Command = [venv / "bin/python", bench.directory / "programs/transfer.py", kind, str(argument)]
    with bench.serve(venv, "--no-worker") as server:
        env = {"BLIXARD_SERVER": server.url, "BLIXARD_STORAGE__DATA_DIR": str(bench.new_directory())}
        with bench.start([venv / "bin/blixard", "worker"], env) as worker:
            bench.run([venv / "bin/blixard", "run", "--", "true"], env)
            output, _ = bench.run(command, env)
            memory = {"worker MiB": peak_memory(worker.popen.pid), "server MiB": peak_memory(server.pid)}
    for used in (env, server.env):
        shutil.rmtree(used["BLIXARD_STORAGE__DATA_DIR"], ignore_errors=True)
    return {**json.loads(output), **memory}


def measure_transfers(bench: Bench) -> str:
    mebibytes = bench.size(CHECKPOINT_MIB, 2)
    large_file = create_files(bench, 1, mebibytes * 2**20)
    small_files = create_files(bench, bench.size(FILES, 20), FILE_BYTES)
    versions = bench.install_versions()
    cases: Cases = {
        CHECKPOINT + BASELINE: partial(copy_files, bench, large_file),
        INPUT + BASELINE: partial(copy_files, bench, small_files),
        SMALL_CHECKPOINT: partial(run_job, bench, versions[""], "checkpoint", bench.size(SMALL_CHECKPOINT_MIB, 1)),
    }
    for suffix, venv in versions.items():
        cases[CHECKPOINT + suffix] = partial(run_job, bench, venv, "checkpoint", mebibytes)
        cases[DOWNLOAD + suffix] = partial(run_job, bench, venv, "download", mebibytes)
        cases[INPUT + suffix] = partial(run_job, bench, venv, "input", small_files)
        cases[ARTIFACTS + suffix] = partial(run_job, bench, venv, "artifacts", bench.size(FILES, 20))
    results = bench.measure(cases, turns=5, seconds=120)
    for turn in results.turns:  # The README's table shows rates.
        for name in turn.keys() & {CHECKPOINT, CHECKPOINT + BASELINE}:
            turn[name]["MiB/s"] = mebibytes / turn[name]["s"]

    time_rows = []
    for title, name, figure in ROWS:
        baseline = (INPUT if name in {INPUT, ARTIFACTS} else CHECKPOINT) + BASELINE
        seconds = [results.value(case, figure, "s") for case in (name, baseline)]
        time_rows.append([title, *seconds, results.ratio(name, baseline, figure)])
    memory_rows = []
    for name in (SMALL_CHECKPOINT, CHECKPOINT):
        peaks = [results.value(name, f"{process} MiB", "MiB") for process in ("job", "worker", "server")]
        memory_rows.append([name, *peaks])
    times = format_table(["Transfer", "Time", "Hashing, copying and syncing", "Ratio"], *time_rows)
    memory = format_table(["Transfer", "The job's memory", "The worker's", "The server's"], *memory_rows)
    return f"{times}\n\n{memory}"
