"""What ``why`` and the alerts say about transfers and the object store."""

from unittest.mock import AsyncMock

import msgspec

from blixard.core.services.maintenance.promoter import Promoter
from blixard.core.services.transfer_status import DOWNLOAD_ALERT_SECONDS, MAX_STUCK_SHOWN, REPORT_VALID_SECONDS
from blixard.domain.job_io.job_warning import WARN_CALL, JobWarning, WarningTopic
from blixard.domain.outcome import DOWNLOAD_FAILED, AttemptError, Outcome, OutcomeKind
from blixard.errors import StoreUnavailable
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, submit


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
    plane.blobs.find_refusal = AsyncMock(return_value=StoreUnavailable("the object store refuses to list objects"))
    plane.blobs.close = AsyncMock()
    plane.blobs.shared_url = None
    await submit(plane)
    ref = await worker.claim_one()
    assert await get_codes(plane, ref) == (["object_store_silent"], ["object_store_silent"])
    await worker.start(ref)
    assert await get_codes(plane, ref) == ([], ["object_store_silent"])
    plane.blobs.find_outage.return_value = None
    assert await get_codes(plane, ref) == ([], ["object_store_refuses"])


async def test_a_stuck_download_is_named_and_moves(plane, worker, clock):
    other = ScriptedWorker(plane, "session_b", OFFER)
    await other.register()
    await submit(plane)
    ref = await worker.claim_one()
    await report(worker, ref, WarningTopic.DOWNLOAD)
    assert await get_codes(plane, ref) == (["downloading"], [])
    await report(worker, ref, WarningTopic.STUCK_DOWNLOAD)
    error = AttemptError(type=DOWNLOAD_FAILED, message="no response", retry_after=2)
    await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED, error=error))
    reasons, alerts = await get_codes(plane, ref)
    assert (reasons[0], alerts) == ("download_stuck", ["download_stuck"])

    clock.advance(30)
    await plane.maintenance.find(Promoter).run_once()
    assert await worker.claim() == []
    assert await get_codes(plane, await other.claim_one()) == ([], ["download_stuck"])
    job = await plane.queries.job(NAMESPACE, ref.job_id)
    assert (job.failures, job.lost, job.warnings) == (0, 0, [])
    clock.advance(DOWNLOAD_ALERT_SECONDS)
    assert await plane.alerts.find(NAMESPACE) == []
