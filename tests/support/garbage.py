"""Shows reference cycles. Servers and workers collect them once a minute, so one per job holds much memory."""

import contextlib
import gc


@contextlib.contextmanager
def without_collector():
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
