"""``transfer.py checkpoint MIB`` and ``transfer.py input DIRECTORY`` run one job, and print its figures as JSON."""

import hashlib
import json
import os
import resource
import sys
import time
from pathlib import Path

import blixard

app = blixard.App("transfer")
WEIGHTS = Path("out/weights")


def hash_weights() -> str:
    with WEIGHTS.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@app.job(retry=blixard.RetryPolicy(retries=1, delay=0.001))
def save_and_restore(mebibytes: int) -> dict[str, float]:
    """Save a checkpoint and fail. The retry checks its files, and gets the figures from the first attempt's step."""
    started = time.time()
    job = blixard.current_job()

    if job.attempt == 1:
        with WEIGHTS.open("wb") as file:
            for _ in range(mebibytes):
                file.write(os.urandom(2**20))
        digest = hash_weights()
        saving = time.time()
        job.checkpoint()
        saved = time.time()
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        WEIGHTS.unlink()  # It would be stored again as an artifact.
        job.step("figures", lambda: [digest, saving, saved, peak])
        raise ConnectionError
    digest, saving, saved, peak = job.step("figures", list)
    if hash_weights() != digest:
        raise RuntimeError("the checkpoint has changed")
    WEIGHTS.unlink()
    return {"s": saved - saving, "restore s": started - saved, "job MiB": peak}


@app.job
def count_bytes(directory: str) -> int:
    return sum(len(path.read_bytes()) for path in Path(directory).iterdir())


def time_input(directory: str) -> dict[str, float]:
    expected = count_bytes(directory)
    started = time.perf_counter()
    if count_bytes.options(input={"data": directory}).submit("data").result() != expected:
        raise RuntimeError("the input has changed")
    return {"s": time.perf_counter() - started}


if __name__ == "__main__":
    kind, argument = sys.argv[1:]
    figures = time_input(argument) if kind == "input" else save_and_restore.submit(int(argument)).result()
    print(json.dumps(figures))
