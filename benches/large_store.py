"""A server with ten million jobs: its start, its reads and its long operations, each beside a client that submits."""

from __future__ import annotations

import contextlib
import json
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event

import apsw
import httpx

from benches import environments
from benches.harness import Bench, check
from benches.large_reads import NAME, SPEC, create_objects, list_urls
from benches.results import Figures, format_table, report
from blixard.protocol.routes import PREFIX

DAYS = 6.5
"""The age of the oldest job, which is within the default retention."""
DEFAULT_RETENTION = "7d"
SHORT_RETENTION = "1d"
PRUNED_SHARE = 0.02
LONG_TIMEOUT = 900.0
SUBMISSION_GAP = 0.03
READ_ROUNDS = 3
SLOW_READ_SECONDS = 0.2
"""Slower reads are named in the progress output."""
NEED_CLUSTER_OR_LOGIN = ("/cluster/greeting", "/confirm")
"""A single server without tokens refuses these."""
DOCUMENT = "x" * 60_000
SUBMISSION = "submission ms"


class LargeStore:
    """One data directory, which the cases use and change in order."""

    def __init__(self, bench: Bench) -> None:
        self.jobs = bench.size(10_000_000, 100_000)
        self.waiting = bench.size(3_000_000, 20_000)
        self.pipeline = bench.size(3_000, 100)
        self._bench = bench
        self._venv = environments.checkout()
        self._directory = bench.new_directory()
        self._programs = bench.directory / "programs/scale"
        self._env = {"BLIXARD_STORAGE__DATA_DIR": str(self._directory), "BLIXARD_WEBHOOKS__ALLOW_PRIVATE": "true"}

    def _run(self, program: str, *arguments: object) -> str:
        command = [self._venv / "bin" / program, *map(str, arguments)]
        return self._bench.run(command, self._env, LONG_TIMEOUT, cwd=self._programs)[0]

    @contextlib.contextmanager
    def _serve(self, *options: str, retention: str = DEFAULT_RETENTION) -> Iterator[tuple[httpx.Client, float]]:
        """Yield a client of a new server, and the seconds until that server was ready."""
        env = self._env | {"BLIXARD_STORAGE__COMPLETED_RETENTION": retention, "PYTHONPATH": str(self._programs)}
        started = time.perf_counter()
        with (
            self._bench.serve(self._venv, "--no-worker", *options, env=env) as server,
            server.connect() as client,
        ):
            client.get(f"{PREFIX}/health/ready").raise_for_status()
            yield client, time.perf_counter() - started

    def fill(self) -> None:
        with self._serve("--app", "sample:app") as (client, _):
            self._run("python", "sample.py")
            client.get(f"{PREFIX}/history").raise_for_status()  # This brings the history and the problems up to date.
        self._run("python", "replicate.py", self._directory, self.jobs, DAYS)
        with self._serve() as (client, _):
            check(sum(client.get(f"{PREFIX}/stats").json()["jobs"].values()), self.jobs)
            create_objects(client)
            submit(client)

    def measure_size(self) -> float:
        return (self._directory / "blixard.db").stat().st_size / 2**30

    def read_all(self, *, retention: str = DEFAULT_RETENTION, until: Callable[[], bool] = lambda: True) -> Figures:
        """Start a server, and send every read request several times, and further until the condition holds."""
        digest = next(self._directory.glob("blobs/??/*")).name
        slowest: dict[str, float] = {}
        refused: dict[str, str] = {}
        with self._serve(retention=retention) as (client, ready), time_beside_submissions(client) as figures:
            urls = list_urls(client, digest)
            if retention != DEFAULT_RETENTION:  # It then counts most of the store, which is a case of its own.
                urls = [(method, url) for method, url in urls if not url.startswith(f"{PREFIX}/prune")]
            for method, url in urls * READ_ROUNDS:
                response = client.request(method, url)
                if response.is_error and not url.endswith(NEED_CLUSTER_OR_LOGIN):
                    refused[url] = f"{response.status_code} {response.text[:200]}"
                slowest[url] = max(slowest.get(url, 0), response.elapsed.total_seconds())
            deadline = time.monotonic() + LONG_TIMEOUT
            while not until():
                check(time.monotonic() < deadline, True)
                time.sleep(0.5)
        for url, error in refused.items():
            self._bench.results.fail(url, RuntimeError(error))
        for url, seconds in slowest.items():
            if seconds > SLOW_READ_SECONDS:
                report(f"    {seconds:.2f} s: {url}")
        for figure, prefix in ("route ms", PREFIX), ("page ms", "/ui/"):
            figures[figure] = max(seconds for url, seconds in slowest.items() if url.startswith(prefix)) * 1e3
        return figures | {"ready s": ready, "requests": len(urls)}

    def read_with_delayed(self) -> Figures:
        self._run("python", "delayed.py", self._directory, self.waiting)
        return self.read_all()

    def read_while_becoming_due(self) -> Figures:
        self._run("python", "delayed.py", self._directory)
        return self.read_all(until=self._are_all_claimable)

    def _are_all_claimable(self) -> bool:
        """The API counts a job as due from its time on, whether or not a worker can claim it yet."""
        with contextlib.closing(apsw.Connection(str(self._directory / "blixard.db"), apsw.SQLITE_OPEN_READONLY)) as db:
            return not db.execute(
                "SELECT 1 FROM jobs INDEXED BY jobs_waiting_by_class WHERE state = 'pending' AND is_ready = 0 LIMIT 1"
            ).get

    def _time_command(self, *arguments: object, retention: str = DEFAULT_RETENTION) -> tuple[str, Figures]:
        with self._serve(retention=retention) as (client, _), time_beside_submissions(client) as figures:
            output = self._run("blixard", *arguments)
        return output, figures

    def search(self, option: str) -> Figures:
        output, figures = self._time_command("jobs", option, "missing", "--json")
        check(output.strip() in {"", "[]"}, True)
        return figures

    def back_up(self) -> Figures:
        return self._time_command("backup", self._bench.directory / "backup")[1]

    def restore(self) -> Figures:
        backup = self._bench.directory / "backup"
        restored = self._bench.directory / "restored"
        _, figures = self._time_command("--data-dir", restored, "restore", backup)
        counts = json.loads(self._run("blixard", "--data-dir", restored, "stats", "--json"))["jobs"]
        check(counts["completed"] + counts["failed"], self.jobs)
        for directory in backup, restored:
            shutil.rmtree(directory)
        return figures

    def count_expired(self) -> Figures:
        output, figures = self._time_command("prune", "--dry-run", "--json", retention=SHORT_RETENTION)
        check(json.loads(output)["jobs"] > self.jobs // 2, True)
        return figures

    def prune(self) -> Figures:
        retention = f"{DAYS * (1 - PRUNED_SHARE) * 86_400:.0f}s"
        output, figures = self._time_command("prune", "--json", retention=retention)
        return figures | {"jobs/s": json.loads(output)["jobs"] / figures["s"]}

    def retry_pipeline(self) -> Figures:
        with self._serve() as (client, _):
            root = submit(client)
            for _ in range(self.pipeline // 50):
                jobs = [{"arguments": [DOCUMENT], "after": [{"job": root}]}] * 50
                client.post(f"{PREFIX}/jobs", json={"spec": SPEC, "jobs": jobs}).raise_for_status()
            client.post(f"{PREFIX}/jobs/{root}/cancel").raise_for_status()
            while client.get(f"{PREFIX}/stats").json()["queues"][NAME].get("blocked"):
                time.sleep(0.1)
            with time_beside_submissions(client) as figures:
                response = client.post(f"{PREFIX}/jobs/{root}/retry-with-code", json={}).raise_for_status()
        check(len(response.json()["jobs"]), self.pipeline + 1)
        return figures


def submit(client: httpx.Client) -> str:
    return str(client.post(f"{PREFIX}/jobs", json={"spec": SPEC, "jobs": [{}]}).raise_for_status().json()["ids"][0])


@contextlib.contextmanager
def time_beside_submissions(client: httpx.Client) -> Iterator[Figures]:
    """Submit jobs during the block. Afterwards, the figures have the block's duration and the slowest submission."""
    stop = Event()

    def submit_steadily() -> float:
        slowest = 0.0
        while not (slowest and stop.wait(SUBMISSION_GAP)):
            started = time.perf_counter()
            submit(client)
            slowest = max(slowest, time.perf_counter() - started)
        return slowest

    figures: Figures = {}
    with ThreadPoolExecutor(1) as pool:
        submitter = pool.submit(submit_steadily)
        started = time.perf_counter()
        try:
            yield figures
        finally:
            stop.set()
        figures["s"] = time.perf_counter() - started
        figures[SUBMISSION] = submitter.result() * 1e3


def measure_large_store(bench: Bench) -> str:
    store = LargeStore(bench)
    store.fill()
    size = store.measure_size()
    finished = {
        "Nothing else": store.read_all,
        "A shorter retention period": partial(store.read_all, retention=SHORT_RETENTION),
    }
    pruning = f"Pruning the oldest {PRUNED_SHARE:.0%}"
    operations = {
        "Searching all jobs with `--contains`": partial(store.search, "--contains"),
        "Searching all jobs with `--actor`": partial(store.search, "--actor"),
        "Backup": store.back_up,
        "Restore into another directory": store.restore,
        "`prune --dry-run` after most jobs have expired": store.count_expired,
        pruning: store.prune,
        f"Retrying a pipeline of {store.pipeline:,} jobs with 60 KB each": store.retry_pipeline,
    }
    becoming_due = "Those jobs becoming due together"
    waiting = {
        f"{store.waiting:,} delayed jobs": store.read_with_delayed,
        becoming_due: store.read_while_becoming_due,
        f"{store.waiting:,} pending jobs": store.read_all,
    }
    # The cases change the store, so they cannot be repeated.
    results = bench.measure_once({**finished, **operations, **waiting})
    columns = {
        "Ready": "ready s",
        "Slowest route": "route ms",
        "Slowest page": "page ms",
        "Slowest submission": SUBMISSION,
    }
    reads = format_table(
        [f"{store.jobs:,} finished jobs, and", *columns],
        *(
            [name, *(results.value(name, figure, figure.split()[-1]) for figure in columns.values())]
            for name in (*finished, *waiting)
        ),
    )
    long_operations = format_table(
        ["Operation", "Time", "Slowest submission"],
        *([name, results.value(name, "s", "s"), results.value(name, SUBMISSION, "ms")] for name in operations),
    )
    return (
        f"{reads}\n\n{long_operations}\n\n"
        f"The database of the finished jobs has {size:.1f} GiB. Pruning deletes {results.value(pruning, 'jobs/s')} "
        f"jobs per second. All the delayed jobs are claimable within {results.value(becoming_due, 's', 's')}."
    )
