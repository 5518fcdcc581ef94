"""Which namespace may name a blob."""

import pytest

from blixard.domain.job import NewJob
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import JobRequirements
from blixard.domain.worker import Registration
from blixard.errors import BlobNotFound
from blixard.protocol.jobs import SubmitRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, make_spec

NAMESPACES = (NAMESPACE, "red", "blue")
READERS = {
    (NAMESPACE,): [NAMESPACE],
    ("red",): ["red"],
    (NAMESPACE, "blue"): [NAMESPACE, "blue"],
    ("*",): [NAMESPACE],  # What no namespace has claimed belongs to the default one.
}
"""The namespaces that may name a blob, by those that have uploaded it."""


async def test_a_blob_is_foreign_to_all_but_its_uploaders(plane):
    access = plane._core.blob_access

    async def can_read(namespace, digest):
        try:
            await access.check(namespace, [digest])
        except BlobNotFound:
            return False
        return True

    for name in NAMESPACES[1:]:
        await plane.namespaces.add(NAMESPACE, name)
    digests = {group: await access.put(name, str(group).encode()) for group in READERS for name in group}
    for group, digest in digests.items():
        assert [name for name in NAMESPACES if await can_read(name, digest)] == READERS[group]


async def test_a_worker_cannot_report_a_foreign_result_blob(plane, worker):
    await plane.namespaces.add(NAMESPACE, "red")
    digest = await plane._core.blob_access.put(NAMESPACE, b"private")
    await plane.workers.register("red", Registration(name="red", offer=OFFER, session="red"))
    await plane.submissions.submit(
        "red", SubmitRequest(spec=make_spec(requirements=JobRequirements()), jobs=[NewJob()])
    )
    (job,) = (await plane.workers.sync("red", worker.request(session="red", want=1))).claimed

    async def finish(result_blob):
        report = FinishedAttempt(ref=job.ref, outcome=Outcome(kind=OutcomeKind.COMPLETED, result_blob=result_blob))
        return await plane.workers.sync("red", worker.request(session="red", finished=[report]))

    with pytest.raises(BlobNotFound):
        await finish(digest)
    assert (await finish(None)).lost == []
