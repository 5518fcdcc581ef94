"""``steps_blixard.py COUNT`` prints the seconds and the result of a workflow with that many steps."""

import sys
import time

import blixard

app = blixard.App("steps", installed=True)


def double(number: int) -> int:
    return 2 * number


@app.job(workflow=True)
def total(count: int) -> int:
    job = blixard.current_job()
    return sum(job.step("double", double, number) for number in range(count))


if __name__ == "__main__":
    started = time.perf_counter()
    result = total.submit(int(sys.argv[1])).result()
    print(time.perf_counter() - started, result)
