"""A worker whose disk is full."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from blixard.execution.worker import downloads
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import FakeGateway, running


async def test_a_job_for_whose_blobs_there_is_no_room_is_given_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "DISK_FULL_DELAY", 0.0)
    gateway = FakeGateway()

    async def fill(digest: str, directory: Path) -> Path:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    gateway.fetch_blob = fill  # type: ignore[method-assign]  # a full disk
    async with running(tmp_path, gateway, FakeBackend()):
        gateway.submit("a", arguments_blob="0" * 64)
        await gateway.until_ended("a")
    assert gateway.kind("a") == "released"
