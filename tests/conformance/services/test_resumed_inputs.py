"""Resuming a batch can replace the inputs of the jobs that have yet to run."""

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.domain.grants import InputFile
from blixard.domain.job import NewJob
from blixard.errors import BlobNotFound, InvalidRequest
from blixard.protocol.jobs import OpenBatchRequest, SubmitRequest
from tests.conformance.services.worker import NAMESPACE, completed, failed, make_spec

REQUEST = OpenBatchRequest(name="map", identity="a" * 64, total=4)


async def test_only_failed_and_waiting_jobs_get_the_new_files(plane, worker):
    async def upload(path, content):
        return InputFile(path=path, digest=await plane.blobs.put(content))

    old = await upload("data", b"old")
    new = await upload("data", b"new")
    own = await upload("own", b"own")
    batch = await plane.batches.open_batch(NAMESPACE, REQUEST)
    submission = SubmitRequest(spec=make_spec(), jobs=[NewJob(inputs=(old, own))] * 4, batch=batch.id, first_index=0)
    ids = (await plane.submissions.submit(NAMESPACE, submission)).ids
    await worker.finish(await worker.claim_one(), completed())
    await worker.finish(await worker.claim_one(), failed())
    await worker.claim_one()

    await plane.batches.open_batch(NAMESPACE, msgspec.structs.replace(REQUEST, inputs=(new, await upload("more", b""))))
    inputs = [tuple((await plane.queries.recipe(NAMESPACE, job_id)).inputs) for job_id in ids]
    assert inputs == [(old, own), (new, own), (old, own), (new, own)]
    owners = Statement("test", "SELECT owner FROM blob_refs WHERE digest = :digest")
    assert len(await plane.database.read(owners, {"digest": new.digest})) == 2


@pytest.mark.parametrize(
    ("digest", "fresh", "error"),
    [("b" * 64, False, BlobNotFound), ("no digest", False, InvalidRequest), ("b" * 64, True, InvalidRequest)],
)
async def test_unusable_inputs_are_refused(plane, digest, fresh, error):
    await plane.batches.open_batch(NAMESPACE, REQUEST)
    request = msgspec.structs.replace(REQUEST, fresh=fresh, inputs=(InputFile(path="data", digest=digest),))
    with pytest.raises(error):
        await plane.batches.open_batch(NAMESPACE, request)
