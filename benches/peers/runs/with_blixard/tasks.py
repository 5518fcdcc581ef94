"""Blixard with an installed app. Django's worker finds this module by its name."""

import work

import blixard

if work.IS_DJANGO:
    from blixard.django import app
else:
    app = blixard.App("runs", installed=True)


@app.job
def double(number: int) -> int:
    return work.double(number)


@app.job(workflow=True)
def total(kind: str, size: int) -> int:
    if kind == "children":
        return sum(double.submit(number).result() for number in range(size))
    job = blixard.current_job()
    return sum(job.step("double", work.double, number) for number in range(size))


def run(kind: str, size: int, count: int) -> list[int]:
    handles = [total.submit(kind, size) for _ in range(count)]
    return [handle.result() for handle in handles]
