"""What the imitation of macOS lacks: the Finder's files, volumes that ignore case, and kqueue."""

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from blixard.cli import console
from blixard.cli.own_files import find_strangers
from blixard.client import downloads
from blixard.core.storage.files.logs import LocalLogStore
from blixard.errors import InvalidRequest
from blixard.sdk.async_sandbox import AsyncFiles


async def test_finder_files_are_ignored(tmp_path):
    for name in ("blobs", "logs", "logs/default"):
        (tmp_path / name).mkdir()
        (tmp_path / name / ".DS_Store").touch()

    assert await LocalLogStore(tmp_path / "logs").disk_usage("default") == 0
    assert not list(find_strangers(tmp_path, ["blobs", "logs"]))


@pytest.fixture(params=[("A", "a"), ("\u00e9", "e\u0301")], ids=["case", "accent"])
def twins(request, tmp_path):
    """Two names of one file."""
    first, second = request.param
    (tmp_path / first).touch()
    if not (tmp_path / second).exists():
        (tmp_path / second).hardlink_to(tmp_path / first)
    return [
        SimpleNamespace(name=name, kind="file", size=1, data=name.encode(), mode=0o644, target=None, is_lossy=False)
        for name in request.param
    ]


async def test_colliding_artifacts_are_reported(twins, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "download", AsyncMock())
    monkeypatch.setattr("blixard.protocol.transport.blob_batches.split_batches", Mock(return_value=[]))
    await downloads.download_all(Mock(), [twins[0], twins[0]], tmp_path)
    with pytest.raises(InvalidRequest, match="only one of them was kept"):
        await downloads.download_all(Mock(), twins, tmp_path)


async def test_colliding_sandbox_files_are_reported(twins, tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.sdk.async_sandbox.find_directory", AsyncMock(return_value=(True, None)))
    files = AsyncFiles(Mock(files=AsyncMock(side_effect=[twins, []])), "box")
    with pytest.raises(InvalidRequest, match="only one of them was kept"):
        await files.download("results", tmp_path)


async def test_a_named_pipe_ends_without_kqueue(tmp_path, monkeypatch):
    monkeypatch.setattr(console, "IS_MACOS", True)
    monkeypatch.setattr(console, "wait_until_ready", AsyncMock(side_effect=AssertionError))
    os.mkfifo(tmp_path / "pipe")
    with os.fdopen(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
        asyncio.get_running_loop().call_soon(os.close, os.open(tmp_path / "pipe", os.O_WRONLY))
        await console.wait_for_input(pipe.fileno())
        assert pipe.read() == b""
