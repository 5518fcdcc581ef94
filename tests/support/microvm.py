"""Fixtures for the microVM backend."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from blixard.execution.backends.contract import BackendSettings
from tests.conformance.backends.harness import BackendHarness, Rig
from tests.conformance.backends.harness_microvm import HARNESSES

BY_NAME = {harness.name: harness for harness in HARNESSES}


async def make_rig(harness: BackendHarness, root: Path, **settings: int) -> Rig:
    scratch = root / "scratch"
    scratch.mkdir(mode=0o700, exist_ok=True)
    made = BackendSettings(scratch=scratch, slots=2, grace_seconds=3.0, **{**harness.settings, **settings})
    backend = harness.create(made)
    await backend.start()
    return Rig(harness, backend, root, made)


@pytest.fixture
async def service() -> AsyncIterator[Rig]:
    """One machine that serves job after job."""
    with tempfile.TemporaryDirectory(prefix="vm-backend-") as name:
        made = await make_rig(BY_NAME["microvm-service"], Path(name))
        yield made
        await made.backend.stop()
        assert machines() == []


def machines() -> list[psutil.Process]:
    found = []
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):  # it ends just now
            if "qemu" in process.name() and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found
