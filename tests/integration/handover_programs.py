"""Jobs that one release's worker suspends and another's finishes. Run with ``start``, then with the printed ids.

They use the features for which the previous release checks its server's features or its workers' labels.
"""

import sys
from decimal import Decimal
from pathlib import Path

import blixard

app = blixard.App("handover")
job = blixard.current_job
TIMEOUT = 60


@app.on_submit
def add_request_id(headers):
    headers["request_id"] = "r-1"


@app.job(workflow=True)
def account(balance=0):
    name, amount = job().wait_for_any("deposit", "hold", "close")
    if name == "close":
        return balance
    if name == "hold":
        job().wait_for("go")
    return job().continue_as_new(balance + amount)


@app.job
def train():
    state = Path("out/epoch")
    first = int(state.read_text()) if job().resume() else 0
    for epoch in range(first, 4):
        if epoch == 2:
            job().wait_for("go")
        yield job().step("score", pow, 2, epoch)
        state.write_text(str(epoch + 1))
        job().checkpoint()
    return first


@app.job
def nest():
    def outer():
        return "outer of " + job().step("work", lambda: "inner")

    first = job().step("work", outer)
    job().wait_for("go")
    return [first, job().step("work", lambda: "later")]


@app.job
def read():
    def describe():
        return f"{job().headers['request_id']} {Path('model/layers/weight').read_text()}"

    before = job().step("describe", describe)
    job().wait_for("go")
    return [before, describe()]


@app.job
def echo(value):
    return value


@app.job
def ship(order):
    return order


@app.job
def refund(price: Decimal):
    job().publish("price", price)
    job().step("announce", job().emit, "refunding")
    tripled = job().step("triple", lambda: price * 3)
    return tripled + job().wait_for("go")


@app.job(encoding="typed")
def quote() -> Decimal:
    return Decimal("0.10")


@app.job
def double(price: Decimal):
    return price * 2


def start():
    Path("model/layers").mkdir(parents=True)
    Path("model/layers/weight").write_text("3")
    ledger = account.submit()
    for name, amount in (("deposit", 1), ("hold", 2), ("deposit", 4), ("close", 0)):
        ledger.signal(name, amount)
    runs = [ledger, train.submit(), nest.options(sequence="a").submit(), read.options(input=["model"]).submit()]
    runs.append(refund.submit(Decimal("0.10")))
    echo.options(sequence="a").submit("in turn")
    ship.submit("before the pause").result(timeout=TIMEOUT)  # Only a known function can be paused.
    app.client.functions.pause("handover.ship")
    for order in ("4711", "1"):
        ship.submit(order)
    print(*(run.id for run in runs))


def find(name):
    """Return a function's jobs, newest first."""
    return [app.handle(each.id) for each in app.client.jobs(blixard.JobFilter(name=name)).jobs]


def finish(ledger, training, nested, reading, refunding):
    (second,), (kept, cancelled, _) = find("handover.echo"), find("handover.ship")
    assert second.state() == "blocked"
    for run in (ledger, training, nested, reading):
        run.signal("go")
    assert ledger.result(timeout=TIMEOUT) == 7
    assert (training.result(timeout=TIMEOUT), list(training.stream())) == (2, [1, 2, 4, 8])
    assert nested.result(timeout=TIMEOUT) == ["outer of inner", "later"]
    assert reading.result(timeout=TIMEOUT) == ["r-1 3", "r-1 3"]
    assert second.result(timeout=TIMEOUT) == "in turn"

    assert refunding.published("price") == Decimal("0.10")
    refunding.signal("go", Decimal(1))
    assert (refunding.result(timeout=TIMEOUT), list(refunding.stream())) == (Decimal("1.30"), ["refunding"])
    assert double.submit(quote.submit()).result(timeout=TIMEOUT) == Decimal("0.20")

    where = blixard.JobFilter(name="handover.ship", contains="4711")
    app.client.bulk(blixard.BulkRequest(action=blixard.BulkAction.CANCEL, where=where))
    assert (kept.state(), cancelled.state()) == ("pending", "cancelled")
    app.client.functions.resume("handover.ship")
    assert kept.result(timeout=TIMEOUT) == "1"


if __name__ == "__main__" and sys.argv[1] == "start":
    start()
elif __name__ == "__main__":
    finish(*map(app.handle, sys.argv[1:]))
