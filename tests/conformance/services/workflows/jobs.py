"""The jobs of the workflow tests. A test supplies the body of each workflow, and replaces it to simulate new code."""

import datetime as dt

import blixard

app = blixard.App("flow")
bodies = {}
calls = []
"""The arguments of each child that has run."""
broken = set()
"""The values for which ``echo`` fails."""


@app.job(workflow=True)
def flow(name, *args):
    return bodies[name](*args)


def on_delivery(*_args, **_kwargs):
    return bodies["main"]()


@app.job
def echo(value):
    calls.append(value)
    if isinstance(value, str | int) and value in broken:
        raise ValueError(f"{value} is broken")
    return value


@app.job
def refuse(error_class):
    calls.append(error_class)
    if error_class in broken:
        raise getattr(blixard.errors, error_class)("refused")


@app.job
def append(value, suffix):
    return echo(f"{value}{suffix}")


@app.job
def repeat(text, times):
    return text * times


@app.job(encoding="typed")
def next_day(day: dt.date) -> dt.date:
    return day + dt.timedelta(days=1)


@app.job
def listen():
    return blixard.current_job().wait_for("note")


@app.job
def charge(month, currency="EUR"):
    return echo(f"{month} {currency}")


@app.job(workflow=True, encoding="typed")
async def skip_to_march(day: dt.date) -> dt.date:
    return day if day.month == 3 else blixard.current_job().continue_as_new(day + dt.timedelta(days=31))
