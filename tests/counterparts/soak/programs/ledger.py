"""The record of what was acknowledged and what ran. It is a file, because the store forgets a job within minutes."""

import contextlib
import json
import time
from pathlib import Path

import release  # Each deploy writes this module.

PATH = Path(release.LEDGER)


def record(event, kind, key, **fields):
    entry = {"at": time.time(), "event": event, "kind": kind, "key": key, "release": release.NUMBER, **fields}
    with PATH.open("ab", buffering=0) as file:  # One write, so that lines neither mix nor tear.
        file.write(f"{json.dumps(entry)}\n".encode())


@contextlib.contextmanager
def submitting(kind, *keys):
    """Record the keys as acknowledged, unless the block raises."""
    sent = time.time()
    yield
    for key in keys:
        record("acknowledged", kind, key, sent=sent)


def work(kind, key, seconds=0.0, group=""):
    """Record one execution. ``group`` is its key under a concurrency limit."""
    print("working on", key)
    record("started", kind, key, group=group)
    started = time.time()
    time.sleep(seconds)
    record("finished", kind, key, group=group, started=started)
