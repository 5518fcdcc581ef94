"""Appends to a file in a persistent sandbox, and checks that it has every acknowledged line once.

The argument is the group of the sandbox's worker. The steady sandbox never pauses, so that its processes can show a
leak, and temporary ones come and go beside it.
"""

import json
import sys
import threading

import ledger
import long_jobs
import pacing

import blixard
from blixard.errors import CommandFailed, WorkerError

GROUP = sys.argv[1]
KIND = f"sandbox {GROUP}"


def load_acknowledged():
    entries = (json.loads(line) for line in ledger.PATH.read_text().splitlines() if KIND in line)
    return {entry["key"] for entry in entries if entry["event"] == "acknowledged"}


def check_file():
    lines = box.files.read("keys").split()
    assert acknowledged <= set(lines), f"lost {acknowledged - set(lines)}"
    assert len(lines) == len(set(lines)), "a command ran twice"


def append(key):
    try:
        box.commands.run(f"echo {key} >> keys", check=True)
    except (CommandFailed, WorkerError) as error:
        # A deploy or a kill of the worker interrupts a running command. Its key is then not acknowledged.
        is_interrupted = "the sandbox stopped" in str(error) or "was lost during this call" in str(error)
        if GROUP == "restarted" and is_interrupted:
            raise blixard.Unavailable(str(error)) from error
        raise


def hold(key):
    """Start a program that must still be running when the long jobs finish."""
    process = box.commands.run("read line", background=True, interactive=True)

    def finish():
        process.write("\n")
        process.wait(check=True)

    threading.Thread(target=long_jobs.work, args=(key, finish)).start()


def send(number, key):
    if GROUP == "steady":
        long_jobs.submit_if_requested("sandbox", hold)
    with ledger.submitting(KIND, key):
        append(key)
    acknowledged.add(key)
    ledger.record("finished", KIND, key)
    check_file()
    if number % 5:
        return
    if GROUP == "steady":
        with blixard.Sandbox.create(labels={"group": GROUP}, files={"key": key}, idle_timeout=60, keep=60) as temporary:
            assert temporary.run_code("print(open('key').read())").stdout.strip() == key
    else:
        box.pause()


if __name__ == "__main__":
    acknowledged = load_acknowledged()
    box = blixard.Sandbox.connect(GROUP)
    pacing.repeat(KIND, 5, send)
    check_file()
