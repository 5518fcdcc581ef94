"""The Django and Celery guides, word for word, on the imitation of macOS."""

import contextlib
import sys

import pytest

from tests.counterparts.install import install
from tests.ports import hold_ports
from tests.support.macos.runner import run_tests
from tests.support.manual import GUIDES, Example, Section
from tests.support.manual_runner import Shell, run_examples

pytestmark = pytest.mark.release

BROKER = "broker"
"""The first part of from-celery.md, whose commands need an application of the reader's."""

SHOP = """
from celery import Celery

app = Celery("shop")

@app.task
def add(a, b):
    return a + b
"""


def follow_celery_guide(directory, port, packages):
    (serve,), (*exports, worker), (status, call), *_ = Section("from-celery.md", "Switch the broker").blocks
    celery = directory / "celery"  # The installed program would start a Python that lacks Blixard.
    celery.write_text('#!/bin/sh\nexec python -m celery "$@"\n')
    celery.chmod(0o755)
    commands = [
        f"export PYTHONPATH={packages} PATH={directory}:$PATH",
        f"{serve} &",
        *exports,
        f"{worker} &",
        f"until {status}; do :; done",
        f"export TASK=$({call})",
    ]
    with contextlib.closing(Shell(directory, port)) as shell:
        (shell.directory / "shop.py").write_text(SHOP)
        for command in commands:
            shell.run(Example(command, 0, ""))
        shell.run(Example('blixard wait "$TASK"', 0, "... completed"))


@pytest.mark.parametrize("guide", ["django.md", "from-celery.md", BROKER])
def test_guide(guide, request, tmp_path):
    packages = next(install("celery_stack").glob("lib/*/site-packages"))
    if sys.platform != "darwin":
        run_tests(request.node.nodeid)
        return
    with hold_ports() as port:
        if guide == BROKER:
            follow_celery_guide(tmp_path, port, packages)
        else:
            run_examples(GUIDES / guide, tmp_path, port)
