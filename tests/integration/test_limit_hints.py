"""A job that has reached a limit of its sandbox is told so, however it ends."""

import asyncio

import msgspec
import pytest

from blixard.execution.backends.contract import StopReason
from blixard.execution.backends.limit_reports import PROCESS_NOTICE
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.conformance.backends.harness import Recorder
from tests.support.sandbox_backend import function, place, run, settings_of

__all__ = ["place"]

SILENT = """
import threading, time
try:
    while True:
        threading.Thread(target=time.sleep, args=[600], daemon=True).start()
except RuntimeError:
    time.sleep(600)
"""


@pytest.fixture(params=["host", "without cgroups"])
async def backend(request, place, monkeypatch):
    if request.param == "without cgroups":
        monkeypatch.setattr("blixard.execution.backends.sandbox.backend.find_hierarchies", tuple)
    backend = SandboxBackend(msgspec.structs.replace(settings_of(place), processes=16))
    await backend.start()
    yield backend
    await backend.stop()


async def test_a_silent_hang_names_the_process_limit(backend, place):
    execution = function(place, f"exec({SILENT!r})")
    observer = Recorder()
    running = asyncio.create_task(backend.execute(execution, observer))
    await observer.wait(lambda: PROCESS_NOTICE in observer.stderr)
    backend.interrupt(execution.ref, StopReason.CANCEL)
    assert "BLIXARD_SANDBOX__PROCESSES" in (await running).error.hint


async def test_an_early_report_explains_a_later_crash(backend, place):
    body = "import os; os.write(2, b'pthread_create: Resource temporarily unavailable' + b'.' * 9000); os.abort()"
    outcome, _ = await run(backend, function(place, body))
    assert outcome.error.hint.startswith("sandbox.processes")
