"""What a running job says to the control plane: only for the attempt that is held, whatever the worker believes."""

from __future__ import annotations

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.domain.lease import AttemptRef
from blixard.errors import InvalidRequest, LeaseLost, SessionExpired
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, call, submit


def request(ref: AttemptRef, kind: str = "nothing") -> JobCallRequest:
    return JobCallRequest(ref=ref, number=1, kind=kind, payload=msgspec.Raw(b"1"))


async def test_an_unknown_kind_is_refused(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane)
    ref = await worker.claim_one()
    with pytest.raises(InvalidRequest, match="unknown call kind 'nothing'"):
        await plane.workers.call(NAMESPACE, worker.session, request(ref))


async def test_who_does_not_hold_the_attempt_is_refused(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane)
    ref = await worker.claim_one()
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    with pytest.raises(LeaseLost):
        await plane.workers.call(NAMESPACE, other.session, request(ref))
    with pytest.raises(LeaseLost):
        await plane.workers.call(NAMESPACE, worker.session, request(AttemptRef(NAMESPACE, ref.job_id, ref.attempt + 1)))
    with pytest.raises(LeaseLost):
        await plane.workers.call(NAMESPACE, worker.session, request(AttemptRef("foreign", ref.job_id, ref.attempt)))
    await worker.finish(ref)
    with pytest.raises(LeaseLost):
        await plane.workers.call(NAMESPACE, worker.session, request(ref))
    with pytest.raises(SessionExpired):
        await plane.workers.call(NAMESPACE, "session_none", request(ref))


async def test_a_page_of_short_results_is_bounded(plane, worker):
    await submit(plane)
    ref = await worker.claim_one()
    for position, value in enumerate([0, 1, "too long", 3, 4]):
        step = {"position": position, "name": "a", "started_at": 1, "value": value}
        await call(plane, worker, ref, "step_done", step)
    page = await plane._core.repositories.steps.list_short_results(ref, position=1, limit=3, size=4)
    assert [step.position for step in page] == [1, 3]
