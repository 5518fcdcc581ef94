"""What ``why`` and the alerts say about uploads and the object store."""

from unittest.mock import AsyncMock

import msgspec

from blixard.core.services.transfer_status import MAX_STUCK_SHOWN, REPORT_VALID_SECONDS
from blixard.domain.job_io.job_warning import WARN_CALL, JobWarning, WarningTopic
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.errors import StoreUnavailable
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, submit


async def report(worker, ref, topic):
    payload = msgspec.Raw(msgspec.json.encode(JobWarning(topic, "the report")))
    request = JobCallRequest(ref=ref, number=0, kind=WARN_CALL, payload=payload)
    await worker.plane.workers.call(NAMESPACE, worker.session, request)


async def get_codes(plane, ref):
    reasons = (await plane.queries.why(NAMESPACE, ref.job_id)).reasons
    return [reason.code for reason in reasons], [alert.code for alert in await plane.alerts.find(NAMESPACE)]


async def test_reports_apply_to_their_attempt(plane, worker, clock):
    await submit(plane)
    ref = await worker.claim_one()
    await worker.start(ref)
    await report(worker, ref, WarningTopic.UPLOAD)
    assert await get_codes(plane, ref) == (["uploading"], [])
    await report(worker, ref, WarningTopic.STUCK_UPLOAD)
    assert await get_codes(plane, ref) == (["upload_stuck"], ["upload_stuck"])
    assert ref.job_id in (await plane.alerts.find(NAMESPACE))[0].text
    assert not (await plane.queries.job(NAMESPACE, ref.job_id)).warnings

    await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
    assert await plane.alerts.find(NAMESPACE) == []
    clock.advance(5)
    assert await get_codes(plane, await worker.claim_one()) == ([], [])


async def test_alerts_are_few_and_expire(plane, worker, clock):
    await submit(plane, MAX_STUCK_SHOWN + 1)
    for job in await worker.claim(MAX_STUCK_SHOWN + 1):
        await report(worker, job.ref, WarningTopic.STUCK_UPLOAD)
    assert len(await plane.alerts.find(NAMESPACE)) == MAX_STUCK_SHOWN
    clock.advance(REPORT_VALID_SECONDS + 1)
    assert await plane.alerts.find(NAMESPACE) == []


async def test_a_silent_object_store_is_named(plane, worker):
    plane.blobs.find_outage = AsyncMock(return_value=StoreUnavailable("the object store is unreachable"))
    plane.blobs.close = AsyncMock()
    plane.blobs.shared_url = None
    await submit(plane)
    ref = await worker.claim_one()
    assert await get_codes(plane, ref) == (["object_store_silent"], ["object_store_silent"])
    await worker.start(ref)
    assert await get_codes(plane, ref) == ([], ["object_store_silent"])
