"""Values with types, for a server and workers of two releases."""

import sys
from decimal import Decimal

import blixard

app = blixard.App("typed")


@app.job
def triple(price: Decimal):
    return price * 3


@app.job
def refund():
    return blixard.current_job().wait_for("go") * 3


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["start"]:
            assert triple.submit("10").result(60) == "101010"
            print(refund.submit().id)
        case ["send", waiting]:
            refund.handle(waiting).signal("go", Decimal(10))
            with_types = triple.submit(Decimal(10))
            assert triple.submit(1).result(60) == 3  # The only worker has passed over both.
            assert not with_types.done()
            print(with_types.id)
        case ["finish", *ids]:
            print([app.handle(job_id).result(60) for job_id in ids])
