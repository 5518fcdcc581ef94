"""``workflow.py inside|outside|loop COUNT`` runs a map, or a workflow's loop, and prints the sum of the results."""

import sys

import blixard

app = blixard.App("bench")


@app.job
def double(number: int) -> int:
    return 2 * number


@app.job(workflow=True)
def total(count: int) -> int:
    return sum(double.map(range(count)))


@app.job(workflow=True)
def loop(count: int) -> int:
    return sum(double.submit(number).result() for number in range(count))


if __name__ == "__main__":
    mode, count = sys.argv[1], int(sys.argv[2])
    print(total(count) if mode == "outside" else {"inside": total, "loop": loop}[mode].submit(count).result())
