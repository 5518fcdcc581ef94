"""An interactive session, when passed to ``python -c``. Prints the seconds of its actions, and leaves pending jobs."""

import json
import sys
import timeit
from collections.abc import Callable

import package

import blixard
from blixard.testing import inline

app = blixard.App("session")
imported_double = app.job(package.module0.scale2)  # An inline block runs only functions from files.


@app.job
def double(value: int) -> list[int]:
    return package.module0.scale2([value])


def submit() -> None:
    assert double.submit(3).result() == [6]


def submit_inline() -> None:
    with inline(app):
        assert imported_double.submit([3]).result() == [6]


def time_repetitions(action: Callable[[], None], count: int) -> float:
    action()
    return timeit.timeit(action, number=count) / count


seconds = {"submission": time_repetitions(submit, 3), "inline": time_repetitions(submit_inline, 3)}
double.options(queue="unserved", delay=3600).submit_batch(range(int(sys.argv[1])))
print(json.dumps(seconds))
