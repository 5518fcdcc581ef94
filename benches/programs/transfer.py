"""Run one job, and print its figures as JSON.

``transfer.py checkpoint MIB``, ``download MIB``, ``input DIR`` or ``artifacts COUNT``.
"""

import hashlib
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import blixard

app = blixard.App("transfer")
WEIGHTS = Path("out/weights")
HEAD = Path("out/head")
FILE_BYTES = 4_096


def hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@app.job
def write_weights(mebibytes: int) -> str:
    with WEIGHTS.open("wb") as file:
        for _ in range(mebibytes):
            file.write(os.urandom(2**20))
    return hash_file(WEIGHTS)


def time_checkpoint() -> float:
    HEAD.write_bytes(os.urandom(2**20))
    started = time.perf_counter()
    blixard.current_job().checkpoint()
    return time.perf_counter() - started


@app.job(retry=blixard.RetryPolicy(retries=1, delay=0.001))
def save_and_restore(mebibytes: int) -> dict[str, float]:
    """Save two checkpoints and fail. The retry checks its files, and gets the figures from the first attempt's step."""
    started = time.time()
    job = blixard.current_job()

    if job.attempt == 1:
        digest = write_weights(mebibytes)
        first = time_checkpoint()
        second = time_checkpoint()
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        for path in (WEIGHTS, HEAD):
            path.unlink()  # It would be stored again as an artifact.
        job.step("figures", lambda: [digest, first, second, time.time(), peak])
        raise ConnectionError
    digest, first, second, failed, peak = job.step("figures", list)
    if hash_file(WEIGHTS) != digest:
        raise RuntimeError("the checkpoint has changed")
    WEIGHTS.unlink()
    return {"s": first, "next s": second, "restore s": started - failed, "job MiB": peak}


def download_artifacts(job_id: str, target: str) -> float:
    program = Path(sys.executable).with_name("blixard")
    started = time.perf_counter()
    subprocess.run([program, "artifacts", job_id, "--download", target], check=True, capture_output=True)
    return time.perf_counter() - started


def time_download(mebibytes: int) -> dict[str, float]:
    job = write_weights.submit(mebibytes)
    digest = job.result()
    with tempfile.TemporaryDirectory(dir="..") as target:
        seconds = download_artifacts(job.id, target)
        if hash_file(Path(target, WEIGHTS.name)) != digest:
            raise RuntimeError("the artifact has changed")
    return {"s": seconds}


@app.job
def count_bytes(directory: str) -> int:
    return sum(len(path.read_bytes()) for path in Path(directory).iterdir())


def time_input(directory: str) -> dict[str, float]:
    expected = count_bytes(directory)
    started = time.perf_counter()
    if count_bytes.options(input={"data": directory}).submit("data").result() != expected:
        raise RuntimeError("the input has changed")
    return {"s": time.perf_counter() - started}


@app.job
def write_files(count: int) -> None:
    for number in range(count):
        Path("out", str(number)).write_bytes(os.urandom(FILE_BYTES))


def time_artifacts(count: int) -> dict[str, float]:
    started = time.perf_counter()
    job = write_files.submit(count)
    job.result()
    figures = {"s": time.perf_counter() - started}
    with tempfile.TemporaryDirectory(dir="..") as target:
        figures["download s"] = download_artifacts(job.id, target)
        if count_bytes(target) != count * FILE_BYTES:
            raise RuntimeError("artifacts are missing")
    return figures


if __name__ == "__main__":
    kind, argument = sys.argv[1:]
    if kind == "input":
        figures = time_input(argument)
    elif kind == "artifacts":
        figures = time_artifacts(int(argument))
    elif kind == "download":
        figures = time_download(int(argument))
    else:
        figures = save_and_restore.submit(int(argument)).result()
    print(json.dumps(figures))
