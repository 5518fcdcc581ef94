"""One unchanged Celery application on Blixard and on Redis. ``peers/celery_app.py`` measures one broker."""

from __future__ import annotations

import functools

from benches import environments
from benches.harness import Bench
from benches.queues import run_driver, start_blixard, start_redis
from benches.results import Figures, format_table

TASKS = 1_000
REFERENCE = "Redis, `appendfsync always`"
BROKERS = {
    "Blixard": start_blixard,
    REFERENCE: start_redis,
    "Redis, defaults": functools.partial(start_redis, is_durable=False),
}
MODES = ("default", "acks_late")


def measure_celery(bench: Bench) -> str:
    venv = environments.checkout(environments.ROOT / "benches/peers/celery-requirements.txt")

    def measure(broker: str, mode: str) -> Figures:
        with BROKERS[broker](bench, venv) as store:
            return run_driver(bench, venv, store, "celery_app.py", mode, bench.size(TASKS, 40), store.pid, timeout=120)

    cases = {f"{broker} {mode}": functools.partial(measure, broker, mode) for mode in MODES for broker in BROKERS}
    results = bench.measure(cases, turns=3, seconds=150)

    def make_row(broker: str, mode: str) -> list[str]:
        case = f"{broker} {mode}"
        rates = [results.value(case, rate) for rate in ("delay/s", "drain/s")]
        ratio = results.ratio(case, f"{REFERENCE} {mode}", "drain/s")
        return [broker, mode, *rates, ratio, results.value(case, "CPU ms", "ms")]

    return format_table(
        ["Broker", "Tasks", "`.delay()`/s", "Drained/s", "Ratio to durable Redis", "CPU time per task"],
        *(make_row(broker, mode) for mode in MODES for broker in BROKERS),
    )
