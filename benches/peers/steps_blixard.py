"""``steps_blixard.py WORKFLOW COUNT`` prints the seconds and the result of a workflow with that many steps or rows."""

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


def make_rows(count: int) -> list[dict[str, object]]:
    return [{"id": number, "item": f"item {number}", "tags": ["a", "b"]} for number in range(count)]


@app.job(workflow=True)
def load(count: int) -> int:
    return len(blixard.current_job().step("load", make_rows, count))


if __name__ == "__main__":
    started = time.perf_counter()
    result = {"total": total, "load": load}[sys.argv[1]].submit(int(sys.argv[2])).result()
    print(time.perf_counter() - started, result)
