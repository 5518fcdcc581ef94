"""The host's side of keeping /tmp across a pause."""

import asyncio

import pytest

from blixard.domain.rules.limits import MIB
from blixard.errors import Unavailable
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.sandboxes import saved_tmp
from blixard.sandboxes.agent import messages, snapshots
from blixard.sandboxes.agent.messages import TMP_ARCHIVE, TmpReport
from blixard.sandboxes.fleet.checkpoints import Entry, Untrusted
from blixard.sandboxes.records import SOCKET_DIR, SandboxRecord


async def endless():
    while True:
        yield bytes(1000)


async def failing():
    yield b"part"
    raise Unavailable("the sandbox stopped")


async def silent():
    yield b"part"
    await asyncio.Event().wait()


@pytest.mark.parametrize("agent", [endless, failing, silent])
async def test_a_bad_agent_neither_fails_the_pause_nor_leaves_a_file(tmp_path, monkeypatch, caplog, agent):
    if agent is silent:
        monkeypatch.setattr(saved_tmp, "SAVE_SECONDS", 0.01)
    (tmp_path / SOCKET_DIR).mkdir()
    assert await saved_tmp.save_tmp(tmp_path, agent(), None, 5000) is None
    assert list(tmp_path.rglob("*")) == [tmp_path / SOCKET_DIR]
    assert "cannot keep /tmp" in caplog.text


@pytest.mark.parametrize("secrets", [(), ("KEY",)])
def test_a_loss_names_files_only_without_secrets(secrets):
    record = SandboxRecord.new("default", CreateSandboxRequest(id="box_1", secrets=secrets))
    loss = saved_tmp.describe_loss(record, TmpReport(1, 5, ["/tmp/a\x1b"]), MIB)
    assert "5 entries of /tmp" in loss
    assert (r"('/tmp/a\x1b', ...)" in loss) == (not secrets)


@pytest.mark.parametrize(("seconds", "packed"), [(60, 1), (-1, 0)])
def test_the_agent_reports_what_exceeds_the_size_or_the_time(tmp_path, monkeypatch, seconds, packed):
    monkeypatch.setattr(snapshots, "TEMPORARY", str(tmp_path))
    monkeypatch.setattr(snapshots, "list_mount_points", set)
    monkeypatch.setattr(messages, "TMP_PACK_SECONDS", seconds)
    (tmp_path / "small").touch()
    (tmp_path / "large").write_bytes(bytes(2 * MIB))
    packer = snapshots.TmpPacker()
    packer.pack(messages.PackTmp(1, True, MIB))
    assert (packer.report.packed, packer.report.omitted) == (packed, 2 - packed)


def test_an_untrusted_checkpoint_keeps_the_archive():
    entry = Entry(TMP_ARCHIVE.encode(), "file", 0o644, size=10)
    assert Untrusted(in_vm=False, disk=MIB).select(entry) == entry
