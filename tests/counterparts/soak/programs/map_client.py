"""Runs maps in sandboxes, with one argument and result that is large enough for a blob."""

import ledger
import pacing

import blixard

app = blixard.App("maps")


@app.job(isolation="standard", limits=["pair"], allow_write=[ledger.PATH.parent])
def reverse(key, text):
    ledger.work("map", key, 0.7)
    return text[::-1]


def send(number, key):
    keys = [f"{key}.{index}" for index in range(6)]
    texts = [key.ljust(70_000), *keys[1:]]
    with ledger.submitting("map", *keys):
        batch = reverse.submit_batch(keys, texts)
    assert list(batch.results(ordered=True, timeout=300)) == [text[::-1] for text in texts], "wrong results"


if __name__ == "__main__":
    pacing.repeat("map", 8, send)
