"""A job whose globals would differ is refused, and each remedy of the hint works."""

import subprocess
import sys

import pytest

from tests.support.shell import environment

PROGRAM = """
import argparse, os
import blixard

app = blixard.App("shop")
parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--verbose", action="store_true")
options = parser.parse_args()
DRY_RUN = os.getenv("DRY_RUN") == "1"
RATE = 0

@app.job(isolation="minimal")
def read():
    return [options.epochs, DRY_RUN, RATE]

def attempt(submit):
    try:
        print(submit())
    except blixard.InvalidRequest as error:
        print(error, error.hint, sep='\\n')

if __name__ == "__main__":
"""


@pytest.fixture
def run(tmp_path):
    def run(block, *words, **variables):
        (tmp_path / "shop.py").write_text(PROGRAM + "".join(f"    {line}\n" for line in block))
        command, env = [sys.executable, "shop.py", *words], environment(tmp_path) | variables
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True).stdout

    return run


def test_every_way_to_submit_is_refused_and_stores_nothing(run):
    ways = [
        "read.submit()",
        "blixard.chain(read.call()).submit()",
        "blixard.Executor(app).submit(read)",
        "app.schedule('pulse', read, 60)",
    ]
    block = ["RATE = 19", *(f"attempt(lambda: {way})" for way in ways), "print(app.client.jobs().jobs)"]
    printed = run(block, "--epochs", "50", DRY_RUN="1")
    for part in (
        "the global DRY_RUN comes from $DRY_RUN",
        "the global RATE is set after the import",
        "the global options comes from the command line",
        "secrets=['DRY_RUN'] if it is a credential",
        "job_globals=['DRY_RUN', 'RATE', 'options']",
    ):
        assert printed.count(part) == len(ways), printed
    assert printed.endswith("[]\n")


def test_the_remedies(run):
    block = [
        "passed = read.options(env={'DRY_RUN': os.environ['DRY_RUN']})",
        "attempt(lambda: passed.submit().result())",
        "RATE = 19",
        "attempt(lambda: passed.options(job_globals=['RATE']).submit().result())",
        "attempt(lambda: read.options(job_globals=['RATE']).submit().result())",
    ]
    passed, accepted, refused, _ = run(block, "--verbose", DRY_RUN="1").splitlines()
    assert (passed, accepted) == ("[1, True, 0]", "[1, True, 0]")
    assert refused.endswith("again: the global DRY_RUN comes from $DRY_RUN")


def test_the_remedy_for_a_default_argument(run, tmp_path):
    (tmp_path / "sizes.py").write_text("import os\ndef measure(size=os.getenv('SIZE')): ...")
    printed = run(["import sizes", "attempt(lambda: app.job(sizes.measure).submit(9))"], SIZE="9")
    assert "the default measure(size=…) comes from $SIZE" in printed
    assert "remove the default and pass the value as an argument" in printed


def test_middleware_that_the_job_would_not_import_is_refused(run, tmp_path):
    (tmp_path / "audit.py").write_text("import __main__\n@__main__.app.middleware\ndef audit(job):\n    yield\n")
    assert "audit.py would not run" in run(["__import__('aud' + 'it')", "attempt(read.submit)"])
