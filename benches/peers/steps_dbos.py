"""``steps_dbos.py WORKFLOW COUNT`` prints the seconds and the result of a workflow with that many steps or rows."""

import os
import sys
import time

from dbos import DBOS


@DBOS.step()
def double(number: int) -> int:
    return 2 * number


@DBOS.workflow()
def total(count: int) -> int:
    return sum(double(number) for number in range(count))


@DBOS.step()
def make_rows(count: int) -> list[dict[str, object]]:
    return [{"id": number, "item": f"item {number}", "tags": ["a", "b"]} for number in range(count)]


@DBOS.workflow()
def load(count: int) -> int:
    return len(make_rows(count))


if __name__ == "__main__":
    DBOS(config={"name": "steps", "system_database_url": os.environ["BENCH_STORE"]})
    DBOS.launch()
    started = time.perf_counter()
    result = {"total": total, "load": load}[sys.argv[1]](int(sys.argv[2]))
    print(time.perf_counter() - started, result)
    DBOS.destroy()
