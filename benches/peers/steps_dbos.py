"""``steps_dbos.py COUNT`` prints the seconds and the result of a workflow with that many steps."""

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


if __name__ == "__main__":
    DBOS(config={"name": "steps", "system_database_url": os.environ["BENCH_STORE"]})
    DBOS.launch()
    started = time.perf_counter()
    result = total(int(sys.argv[1]))
    print(time.perf_counter() - started, result)
    DBOS.destroy()
