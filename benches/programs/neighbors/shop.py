"""The jobs of the web application and of its neighbors, and the application's requests."""

import asyncio
import os
import threading
import time

from records import record

import blixard

REQUEST_INTERVAL = 0.2
MAX_SECONDS = 600
app = blixard.App("shop", installed=True)
sandboxed = blixard.App("naps")


@app.job(queue="web")
async def small(number: int) -> None:
    record("ran", number)


@app.job(queue="web")
async def long() -> None:
    record("ran", -1)
    await asyncio.sleep(MAX_SECONDS)


@app.job
async def noop(*_: object) -> int:
    return 1


@app.job
async def make_text(size: int) -> str:
    return os.urandom(size // 2).hex()


@sandboxed.job(cpus=1)
def nap(seconds: float) -> None:
    time.sleep(seconds)


def get_delay(number: float) -> int:
    """Return the seconds by which a request's job is delayed. Every fifth job is, like a retry or a timer."""
    return int(number % 5 == 0)


def handle_request(number: int) -> None:
    record("sent", number)
    try:
        small.options(delay=get_delay(number)).submit(number)
    except blixard.BlixardError:
        record("failed", number)
        raise
    record("stored", number)


def serve() -> None:
    long.submit()
    for number in range(int(MAX_SECONDS / REQUEST_INTERVAL)):
        threading.Thread(target=handle_request, args=(number,), daemon=True).start()
        time.sleep(REQUEST_INTERVAL)
