"""Signals the workflow, and finally checks that it has counted each signal once."""

import bank
import ledger
import pacing

deposits = []


def send(number, key):
    with ledger.submitting("workflow", key):
        run.signal("deposit", key, key=key)
    deposits.append(key)


if __name__ == "__main__":
    run = bank.account.submit(0)
    pacing.repeat("workflow", 8, send, outages=())
    run.signal("close", key="close")
    balance = run.result()
    assert balance == len(deposits), f"counted {balance} of {len(deposits)} deposits"
