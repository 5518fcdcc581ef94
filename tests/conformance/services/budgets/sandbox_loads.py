"""Heavy inputs for sandboxes. These loads take a ``MemoryFleet`` in place of a rig."""

import msgspec

from blixard.domain.identifiers.ids import new_id
from blixard.protocol import boxes
from tests.conformance.services.budgets.rig import BY_NAME
from tests.support.memory_fleet import NAMESPACE


async def many_sandboxes(fleet, n, operation):
    """Call the operation on one sandbox, beside ``n`` paused ones of a worker that has left."""
    box = await fleet.create()
    await fleet.pause(box)
    row = await fleet.rows.get(box)
    row.holder = "absent"
    text = msgspec.json.encode(row).decode()
    for _ in range(n):
        other = new_id("box")
        assert await fleet.plane.sandbox_rows.add(NAMESPACE, other, text.replace(box, other), None)
    if operation == "pause_sandbox":
        await fleet.resume(box)
    await (await fleet.holder(box)).settle()
    if operation == "create_sandbox":
        return fleet.create()
    if operation == "fork_sandbox":
        return fleet.fork(box)
    body = boxes.ExtendSandboxRequest(keep=60) if operation == "extend_sandbox" else None
    return fleet.call(BY_NAME[operation], box, body)
