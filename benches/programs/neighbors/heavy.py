"""``heavy.py NAME SIZE`` runs one of these workloads beside the web application, and prints the figures."""

import asyncio
import json
import os
import resource
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rig import Rig, call, run_clients, wait_until
from shop import app, make_text, nap, noop

SECONDS = float(os.environ["LOAD_SECONDS"])
SPEC = {"name": "heavy", "payload": {"kind": "command", "argv": ["true"]}}
PAGE = 1_000
DOCUMENT_BYTES = 60_000


def split(jobs: list[dict]) -> list[dict]:
    return [{"spec": SPEC, "jobs": jobs[start : start + PAGE]} for start in range(0, len(jobs), PAGE)]


def submit(jobs: list[dict]) -> list[str]:
    return [job_id for request in split(jobs) for job_id in call("jobs", request)["ids"]]


def count(state: str) -> int:
    return call("stats")["queues"].get("default", {}).get(state, 0)


def idle(rig: Rig, _size: int) -> None:
    with rig.measure():
        time.sleep(SECONDS / 2)


def fan_in(rig: Rig, size: int) -> None:
    rig.start_app_worker(500)
    batch = noop.submit_batch(range(10_000))
    wait_until(batch.done)
    app.client.queues.pause("default")
    for number in range(size):
        noop.submit(batch.later, number)
    with rig.measure():
        app.client.queues.resume("default")
        wait_until(lambda: count("completed") == 10_000 + size)


def unique_replace(rig: Rig, size: int) -> None:
    jobs = [{"unique": {"key": str(number), "policy": "replace", "scope": "pending"}} for number in range(size)]
    submit(jobs)
    with rig.measure():
        call("jobs/graph", {"requests": split(jobs)})


def arguments_run(rig: Rig, size: int) -> None:
    batch = noop.submit_batch(["x" * DOCUMENT_BYTES] * size)
    with rig.measure():
        rig.start_app_worker(50)
        wait_until(batch.done)


def result_pages(rig: Rig, size: int) -> None:
    rig.start_app_worker(50)
    batch = make_text.submit_batch([DOCUMENT_BYTES] * PAGE)
    wait_until(batch.done)
    with rig.measure(), ThreadPoolExecutor(size) as pool:
        list(pool.map(lambda _: sum(map(len, batch.results())), range(size)))


def schedules(rig: Rig, size: int) -> None:
    due = int(time.time() + 5 + size / 300)
    moment = time.gmtime(due)
    body = {"schedule": {"timing": {"cron": f"{moment.tm_sec} {moment.tm_min} * * * *"}, "spec": SPEC}}
    requests = [("PUT", f"schedules/s{number}", body) for number in range(size)]
    run_clients([requests[first::20] for first in range(20)])
    spare_seconds = due - time.time() - 2
    if spare_seconds < 0:
        raise RuntimeError("the schedules were created too late for their tick")
    time.sleep(spare_seconds)
    with rig.measure():
        wait_until(lambda: count("pending") == size)


def waiters(rig: Rig, size: int) -> None:
    ids = submit([{}] * size)
    with rig.measure():
        run_clients([[("POST", "jobs/wait", {"ids": [job_id], "wait": 8})] for job_id in ids], SECONDS)


def gathers(rig: Rig, size: int) -> None:
    ids = submit([{}] * PAGE)
    with rig.measure():
        run_clients([[("POST", "jobs/wait", {"ids": ids, "wait": 8})]] * size, SECONDS)


def same_process(rig: Rig, size: int) -> None:
    async def submit_while_waiting() -> None:
        waits = [asyncio.create_task(app.handle(job_id).result_async()) for job_id in ids]
        await asyncio.wait(waits, timeout=3)
        started = time.perf_counter()
        await noop.submit_async()
        rig.figures["own submission ms"] = 1000 * (time.perf_counter() - started)
        if any(wait.done() for wait in waits):
            raise RuntimeError("a wait failed")

    ids = submit([{}] * size)
    with rig.measure():
        asyncio.run(submit_while_waiting())


def overload_batches(rig: Rig, size: int) -> None:
    with rig.measure():
        run_clients([[("POST", "jobs", {"spec": SPEC, "jobs": [{}] * PAGE})]] * size, SECONDS)


def overload_clients(rig: Rig, size: int) -> None:
    with rig.measure():
        run_clients([[("POST", "jobs", {"spec": SPEC, "jobs": [{}]})]] * size, SECONDS)


def large_job(rig: Rig, size: int) -> None:
    os.environ["BLIXARD_WORKER__CPUS"] = "2"
    rig.start_worker("--slots=2")
    nap.submit_batch([0.5] + [1] * (size - 1))  # The two slots are never free together.
    wait_until(lambda: count("completed"))
    with rig.measure():
        before = count("completed")
        nap.options(cpus=2, priority=1000).submit(0).result()
        rig.figures["small jobs"] = count("completed") - before - 1


def transfer(rig: Rig, size: int) -> None:
    with tempfile.NamedTemporaryFile(dir=".") as file, rig.measure():
        file.truncate(size << 20)
        digest = app.client.put_blob(Path(file.name))
        sum(map(len, app.client.stream_blob(digest)))


if __name__ == "__main__":
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(8192, max_files), max_files))
    with Rig() as running:
        running.start_application()
        globals()[sys.argv[1]](running, int(sys.argv[2]))
    print(json.dumps(running.figures))
