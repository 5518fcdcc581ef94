"""Programs that an earlier release suspends and this one finishes.

Run with ``start``, then with that release's version and the printed ids.
"""

import datetime as dt
import sys
import time
import types
import uuid

import blixard

app = blixard.App("suspended")
job = blixard.current_job


def get_attempt(*_args):
    return job().attempt


def toggle(switch, numbers):
    switch.is_on = not switch.is_on
    return next(numbers)


class Switch:
    is_on = False


def after_upgrade(value):
    job().wait_for("go")
    return value


@app.job
def pay(way):
    if way == "card" and job().attempt == 1:
        raise ConnectionError
    return way


@app.job(encoding="typed")
def iso_string() -> int:
    return after_upgrade(dt.date.fromisoformat(job().step("day", dt.date, 2026, 1, 1)).year)


@app.job
def kept_date():
    return after_upgrade(job().step("day", dt.date, 2026, 1, 1)).year


@app.job
def changing_arguments():
    return after_upgrade([job().step("send", get_attempt, str(uuid.uuid4())) for _ in range(3)])


@app.job
def changing_object():
    return after_upgrade([job().step("send", get_attempt, types.SimpleNamespace(at=time.time())) for _ in range(3)])


@app.job
def mutated_object():
    switch = Switch()
    numbers = iter(range(9))
    return after_upgrade([job().step("toggle", toggle, switch, numbers) for _ in range(4)])


@app.job
def own_keywords():
    return after_upgrade(job().step("build", dict, retries=1, returns=2))


@app.job(workflow=True)
def signals():
    return [job().wait_for("number"), after_upgrade(pay.submit("cash").result()), job().wait_for("number")]


@app.job(workflow=True, retries=1)
def invoice():
    try:
        paid = pay.submit("card").result()
    except blixard.JobFailed:
        paid = pay.submit("invoice").result()
    job().wait_for("go")
    if job().step("first", get_attempt) == job().attempt:
        raise RuntimeError("the retry must not charge the card")
    return paid


@app.job(workflow=True)
def continues(is_second=False):
    number = job().wait_for("number")
    return number if is_second else after_upgrade(job()).continue_as_new(is_second=True)


EXPECTED = {
    iso_string: 2026,
    changing_arguments: "StepChanged",
    changing_object: [1, 1, 1],
    mutated_object: [0, 1, 2, 3],
    own_keywords: {"retries": 1, "returns": 2},
    signals: [1, "cash", 2],
    invoice: "invoice",
    continues: 2,
}


def select_programs(version):
    """Return the programs that a release can start, with their outcomes after the upgrade."""
    expected = dict(EXPECTED)
    if version == "0.3.0":  # It stored no digests of arguments, so its steps match by name and order.
        expected[changing_arguments] = [1, 1, 1]
    if int(version.split(".")[1]) >= 10:  # Its steps keep their types.
        del expected[iso_string]
        expected[kept_date] = 2026
    return expected


if __name__ == "__main__" and sys.argv[1] == "start":
    for function in select_programs(blixard.__version__):
        run = function.submit()
        run.signal("number", 1)
        run.signal("number", 2)
        print(run.id)
elif __name__ == "__main__":
    for (function, expected), run in zip(
        select_programs(sys.argv[1]).items(), map(app.handle, sys.argv[2:]), strict=True
    ):
        run.signal("go")
        try:
            outcome = run.result(timeout=60)
        except blixard.JobFailed as error:
            outcome = error.error_type
        assert outcome == expected, (function, outcome)
