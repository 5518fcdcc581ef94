"""``incident.py URL QUEUE`` times single submissions during a search and each bulk operation on a filled store."""

import http.client
import json
import os
import random
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from urllib.parse import urlsplit

JOB = {"spec": {"name": "probe", "queue": "probe", "payload": {"kind": "command", "argv": ["true"]}}, "jobs": [{}]}
MEAN_GAP_SECONDS = 0.005
HEADERS = {"Content-Type": "application/json", "Authorization": f"Bearer {os.environ['BENCH_TOKEN']}"}
OPERATION_SECONDS = 7.0
"""An operation requests no further page after this time."""


class Api:
    def __init__(self, url: str) -> None:
        self._connection = http.client.HTTPConnection(urlsplit(url).netloc)
        self.durations: list[float] = []

    def call(self, path: str, body: object = None) -> dict:
        started = time.perf_counter()
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
        self._connection.request(method, f"/api/v1/{path}", content, HEADERS)
        response = self._connection.getresponse()
        text = response.read()
        self.durations.append(time.perf_counter() - started)
        if response.status >= 300:
            raise RuntimeError(text)
        return json.loads(text)


def wait(_url: str) -> dict[str, float]:
    time.sleep(OPERATION_SECONDS)
    return {}


def search(url: str) -> dict[str, float]:
    api = Api(url)
    pages = [api.call("jobs?contains=4711")]
    while (cursor := pages[-1]["cursor"]) and sum(api.durations) < OPERATION_SECONDS:
        pages.append(api.call(f"jobs?contains=4711&cursor={cursor}"))
    return summarize(api, sum(page["search"]["checked"] for page in pages))


def change(url: str, path: str, request: dict) -> dict[str, float]:
    api = Api(url)
    pages = [api.call(path, request)]
    while (cursor := pages[-1]["cursor"]) and sum(api.durations) < OPERATION_SECONDS:
        pages.append(api.call(path, {**request, "cursor": cursor}))
    return summarize(api, sum(page["changed"] for page in pages))


def summarize(api: Api, jobs: int) -> dict[str, float]:
    return {"jobs/s": jobs / sum(api.durations), "page ms": max(api.durations) * 1e3}


def list_operations(queue: str) -> dict[str, tuple]:
    where = {"queue": queue}
    return {
        "Nothing": (wait,),
        "Search": (search,),
        "Cancel": (change, "jobs/bulk", {"action": "cancel", "where": where}),
        "Retry": (change, "jobs/bulk", {"action": "retry", "where": where}),
        "Move": (change, "jobs/manage", {"action": "move", "where": where, "to_queue": "backlog"}),
        "Delete": (change, "jobs/manage", {"action": "delete", "where": {**where, "states": ["cancelled"]}}),
    }


def measure(url: str, pool: ProcessPoolExecutor, operation: tuple) -> dict[str, float]:
    api = Api(url)
    function, *arguments = operation
    running = pool.submit(function, url, *arguments)
    while not running.done() or len(api.durations) < 2:
        api.call("jobs", JOB)
        time.sleep(random.expovariate(1 / MEAN_GAP_SECONDS))  # Regular gaps could fall in step with the operation.
    percentiles = statistics.quantiles(api.durations, n=100, method="inclusive")
    return {**running.result(), "p50 ms": percentiles[49] * 1e3, "p99 ms": percentiles[98] * 1e3}


if __name__ == "__main__":
    url, queue = sys.argv[1:]
    with ProcessPoolExecutor(1) as pool:
        print(json.dumps({name: measure(url, pool, operation) for name, operation in list_operations(queue).items()}))
