"""Appends to a file in a persistent sandbox, and checks that it has every acknowledged line once.

The argument is the group of the sandbox's worker. The steady sandbox never pauses, so that its processes can show a
leak, and temporary ones come and go beside it.
"""

import json
import sys

import ledger
import pacing

import blixard
from blixard.errors import CommandFailed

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
    except CommandFailed as error:
        # A deploy pauses the sandbox, which interrupts a running command. Its key is then not acknowledged.
        if GROUP == "restarted" and "the sandbox stopped" in str(error):
            raise blixard.Unavailable(str(error)) from error
        raise


def send(number, key):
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
