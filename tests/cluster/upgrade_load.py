"""A program for the previous release that runs jobs and checks their results until the file ``stop`` exists.

Each round prefers another node, and appends its workflow's id to the file ``rounds``. Any error ends the program.
"""

import itertools
import os
from pathlib import Path

import blixard

app = blixard.App("load")


@app.job
def double(value):
    print("doubling")
    return value * 2


@app.job(secrets=["API_KEY"])
def measure():
    job = blixard.current_job()
    length = job.step("measure", len, os.environ["API_KEY"])
    job.sleep(0.1)
    return length


@app.job(workflow=True)
def total(values, wait=False):
    doubled = sum(double.map(values))
    if wait:
        blixard.current_job().wait_for("upgraded")
    return double.submit(doubled).result()


def run_round(number):
    text = f"{number:8}" * 10_000  # large enough to be stored as a blob
    handles = total.submit([number, 1]), double.submit(text), measure.submit()
    assert list(double.map(range(number, number + 10))) == [2 * each for each in range(number, number + 10)]
    assert list(blixard.gather(*handles)) == [4 * (number + 1), text * 2, 8]
    return handles[0].id


if __name__ == "__main__":
    servers = os.environ["BLIXARD_SERVER"].split(",")
    app.schedule("tick", total, 10, args=[[1]], overlap="skip")
    suspended = total.submit([1, 2], wait=True).id
    for number in itertools.takewhile(lambda _: not Path("stop").exists(), itertools.count()):
        app.close()
        servers.append(servers.pop(0))
        os.environ["BLIXARD_SERVER"] = ",".join(servers)
        with Path("rounds").open("a") as rounds:
            print(run_round(number), file=rounds)
    total.handle(suspended).signal("upgraded")
    assert total.handle(suspended).result() == 12
