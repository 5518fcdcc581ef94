"""The main loop of every client."""

import itertools
import os
import signal
import time
import traceback

import ledger
import release

import blixard


def repeat(name, interval, send, outages=(blixard.Unavailable,)):
    """Call ``send(number, key)`` at each interval until SIGTERM, or until the test has died."""
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    parent = os.getppid()
    print("sending", flush=True)
    for number in itertools.takewhile(lambda _: not signals and os.getppid() == parent, itertools.count()):
        due = time.monotonic() + interval
        key = f"{release.NUMBER}-{os.getpid()}-{number}"
        try:
            send(number, key)
        except Exception as error:
            traceback.print_exc()
            event = "refused" if isinstance(error, outages) else "error"
            ledger.record(event, name, key, text=f"{type(error).__name__}: {error}"[:500])
        time.sleep(max(0, due - time.monotonic()))
