"""Steps that several tests of the services share."""

from __future__ import annotations

import msgspec

from blixard.core.services.control_plane import ControlPlane
from blixard.domain.job_io.job_call import ChildRequest
from blixard.domain.lease import AttemptRef
from blixard.protocol.workers import JobCallRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker


async def bear(
    plane: ControlPlane, worker: ScriptedWorker, ref: AttemptRef, key: str = "1", function: str = "jobs:child"
) -> str:
    payload = ChildRequest(function=function, arguments=msgspec.Raw(b"[[1],{}]"), key=key)
    request = JobCallRequest(ref=ref, number=1, kind="submit", payload=msgspec.Raw(msgspec.json.encode(payload)))
    reply = await plane.workers.call(NAMESPACE, worker.session, request)
    return msgspec.json.decode(reply.payload, type=str)


LEASE = 10.0
DEADLINE = 20.0


async def pass_lease_time(plane: ControlPlane, clock: FakeClock, seconds: float = LEASE + 4) -> int:
    """Let the rescuer watch for so long, a second at a time; return the leases it took."""
    taken = 0
    for _ in range(int(seconds)):
        taken += (await plane.maintenance.run_once())["leases_lost"]
        clock.advance(1)
    return taken + (await plane.maintenance.run_once())["leases_lost"]
