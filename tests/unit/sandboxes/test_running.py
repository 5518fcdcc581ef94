"""No more boxes run than may, however many are asked for at a time."""

from __future__ import annotations

import asyncio
from pathlib import Path

from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.limits import MAX_RUNNING_SANDBOXES, MIB
from blixard.errors import LimitExceeded
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.sandboxes.agent import messages
from blixard.sandboxes.copies import WorkingCopies
from tests.support.keeper import Possessed
from tests.unit.sandboxes.fake_job_store import FakeJobStore, make_host


async def test_those_that_start_take_a_place(tmp_path: Path) -> None:
    backend = Possessed(lambda order: messages.encode_frame(messages.AgentReply(order.number)))
    host = make_host(WorkingCopies(tmp_path), backend, tmp_path, MIB, FakeJobStore())
    asked = [CreateSandboxRequest(id=new_id("box")) for _ in range(2 * MAX_RUNNING_SANDBOXES)]
    made = await asyncio.gather(*(host.create("default", one, "") for one in asked), return_exceptions=True)
    assert sum(isinstance(one, LimitExceeded) for one in made) == MAX_RUNNING_SANDBOXES
    await host.stop()
