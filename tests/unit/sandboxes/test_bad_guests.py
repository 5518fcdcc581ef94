"""What one user or program does to a box stays with it."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any, cast

import pytest

from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.limits import MIB
from blixard.errors import Conflict
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.sandboxes.agent import messages
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.records import SandboxRecord
from blixard.server.mcp.server import McpServer
from tests.support.keeper import Possessed
from tests.unit.sandboxes.fake_job_store import FakeJobStore, make_host


async def test_the_id_of_another_namespace_shows_nothing(tmp_path: Path) -> None:
    backend = Possessed(lambda order: messages.encode_frame(messages.AgentReply(order.number)))
    host = make_host(WorkingCopies(tmp_path), backend, tmp_path, MIB, FakeJobStore())
    asked = CreateSandboxRequest(id=new_id("box"), name="secret")
    await host.create("one", asked, "")
    with pytest.raises(Conflict):
        await host.create("two", asked, "")
    await host.stop()


def test_a_box_that_locked_itself_out_opens_again(tmp_path: Path) -> None:
    records = WorkingCopies(tmp_path)
    record = records.add(SandboxRecord.new("default", CreateSandboxRequest(id=new_id("box"))))
    records.create_directories(record)
    work = records.path(record.id) / "work"
    work.chmod(0)
    records.create_directories(record)
    assert work.stat().st_mode & 0o700 == 0o700


def test_an_agent_that_cancels_nonsense_is_served_on() -> None:
    lines = b'{"jsonrpc":"2.0","method":"notifications/cancelled","params":{"requestId":[1]}}\n'
    target = io.BytesIO()
    McpServer(cast("Any", None)).run(io.BytesIO(lines + b'{"jsonrpc":"2.0","id":2,"method":"ping"}\n'), target)
    assert b'"id":2' in target.getvalue()
