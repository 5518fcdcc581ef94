"""Servers and workers prepare for later work without delaying their first jobs."""

import itertools
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from blixard.execution.worker import program

SERVER = """
import sys
from blixard.server.api import serve

async def list_missing(*arguments, **options):
    print([name for name in serve.PRELOADED_MODULES if name not in sys.modules])

serve.serve = list_missing
serve.run_server(None, print)
"""


@pytest.mark.integration
def test_a_server_imports_before_it_listens():
    assert subprocess.check_output([sys.executable, "-c", SERVER], text=True) == "[]\n"


@pytest.mark.parametrize(("busy_checks", "checks"), [(0, 1), (5, 6), (10_000, program.MAX_IDLE_CHECKS)])
async def test_unused_backends_wait_for_an_idle_moment(monkeypatch, busy_checks, checks):
    readings = itertools.count()
    monkeypatch.setattr(program, "time", SimpleNamespace(process_time=lambda: min(next(readings), 2 * busy_checks)))
    monkeypatch.setattr(program, "preload_modules", AsyncMock())
    monkeypatch.setattr(program, "IDLE_CHECK_SECONDS", 0)
    await program._get_ready(())
    assert next(readings) == 2 * checks
