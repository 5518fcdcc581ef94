"""Inputs and signals for the command line's unit tests."""

from __future__ import annotations

import os
import threading

from blixard.domain.outcome import OutcomeKind
from tests.unit.cli.fake_client import FakeClient

FAILED = OutcomeKind.FAILED


def send_when_waiting(client: FakeClient, number: int) -> None:
    real = client.waiting.set

    def send() -> None:
        if not client.waiting.is_set():
            real()
            threading.Timer(0, os.kill, (os.getpid(), number)).start()

    client.waiting.set = send  # type: ignore[method-assign]  # the moment at which somebody waits


NEEDS = '# /// script\n# requires-python = ">=3.11"\n# dependencies = [{}]\n# ///\ndef main(line=None): ...\n'
