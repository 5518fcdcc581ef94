"""Files that jobs left: noted by whoever holds the lease, shown once the attempt has ended, kept as long as the job."""

from __future__ import annotations

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.storage.database import Statement
from blixard.domain.artifact import Artifact
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_ARTIFACT_BYTES, MAX_ARTIFACT_NAME_BYTES, MAX_ARTIFACTS_PER_REQUEST
from blixard.errors import BlobNotFound, InvalidRequest, JobNotFound, LeaseLost, LimitExceeded, SessionExpired
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit


async def put(plane: ControlPlane, name: str, content: bytes = b"content") -> Artifact:
    return Artifact(name=name, size=len(content), digest=await plane.blobs.put(content), content_type="text/plain")


async def add(plane: ControlPlane, worker: ScriptedWorker, ref: AttemptRef, *files: Artifact) -> None:
    await plane.artifacts.add(NAMESPACE, worker.session, ref, files)


async def names(plane: ControlPlane, job_id: str) -> list[str]:
    return [artifact.name for artifact in (await plane.artifacts.list_for_job(NAMESPACE, job_id)).artifacts]


async def test_what_an_attempt_left_is_shown_when_it_has_ended(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    files = [await put(plane, "b/deep.txt", b"deep"), await put(plane, "a.txt")]
    await add(plane, worker, ref, *files)
    await add(plane, worker, ref, *files)  # an answer may be lost
    assert await names(plane, job_id) == []
    await worker.finish(ref)
    shown = await plane.artifacts.list_for_job(NAMESPACE, job_id)
    assert (shown.attempt, shown.artifacts) == (1, [files[1], files[0]])


async def test_of_several_attempts_the_last_one_that_ended_counts(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane, spec=make_spec(retry=RetryPolicy(retries=5, delay=0, max_delay=0)))
    for attempt, name in ((1, "first"), (2, "second")):
        ref = await worker.claim_one()
        assert ref.attempt == attempt
        await add(plane, worker, ref, await put(plane, name, name.encode()))
        if attempt == 2:
            assert await names(plane, job_id) == ["first"]
        await worker.finish(ref, failed())
        assert await names(plane, job_id) == [name]
    ref = await worker.claim_one()
    await worker.finish(ref, Outcome(kind=OutcomeKind.RELEASED))
    assert await names(plane, job_id) == ["second"]  # giving back ends nothing
    ref = await worker.claim_one()
    await worker.finish(ref)
    assert await names(plane, job_id) == []  # it left nothing


async def test_only_the_holder_of_the_lease_can_add(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    file = await put(plane, "a")
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    for stranger, lease in (
        (other, ref),
        (worker, AttemptRef(NAMESPACE, job_id, 2)),
        (worker, AttemptRef("other", job_id, 1)),
    ):
        with pytest.raises(LeaseLost):
            await add(plane, stranger, lease, file)
    with pytest.raises(SessionExpired):
        await plane.artifacts.add(NAMESPACE, "session_c", ref, [file])
    with pytest.raises(SessionExpired):
        await plane.artifacts.add(NAMESPACE, worker.session, ref, [file], token="another")
    await worker.finish(ref)
    with pytest.raises(LeaseLost):
        await add(plane, worker, ref, file)
    assert await names(plane, job_id) == []


@pytest.mark.parametrize(
    "name",
    ["", "/etc/passwd", "../x", "a/../b", "a//b", ".", "a\0b", "a\nb", "\udcff", "n" * (MAX_ARTIFACT_NAME_BYTES + 1)],
)
async def test_a_name_that_leads_elsewhere_is_refused(plane: ControlPlane, worker: ScriptedWorker, name: str) -> None:
    await submit(plane)
    ref = await worker.claim_one()
    with pytest.raises(InvalidRequest) as caught:
        await add(plane, worker, ref, msgspec.structs.replace(await put(plane, "a"), name=name))
    assert caught.value.field == "name"


async def test_limits_and_missing_blobs_are_refused_and_change_nothing(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    file = await put(plane, "a")
    with pytest.raises(LimitExceeded, match="MAX_ARTIFACTS_PER_REQUEST"):
        await add(
            plane,
            worker,
            ref,
            *(msgspec.structs.replace(file, name=str(n)) for n in range(MAX_ARTIFACTS_PER_REQUEST + 1)),
        )
    with pytest.raises(LimitExceeded, match="bytes"):
        await add(plane, worker, ref, msgspec.structs.replace(file, size=MAX_ARTIFACT_BYTES + 1))
    with pytest.raises(InvalidRequest, match="duplicate"):
        await add(plane, worker, ref, file, file)
    with pytest.raises(BlobNotFound):
        await add(plane, worker, ref, file, msgspec.structs.replace(file, name="b", digest="0" * 64))
    await add(
        plane, worker, ref, *(msgspec.structs.replace(file, name=f"{n:04}") for n in range(MAX_ARTIFACTS_PER_REQUEST))
    )
    await worker.finish(ref)
    assert len(await names(plane, job_id)) == MAX_ARTIFACTS_PER_REQUEST


async def test_artifacts_are_kept_as_long_as_their_job(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job_id,) = await submit(plane)
    ref = await worker.claim_one()
    file = await put(plane, "a", b"kept")
    await add(plane, worker, ref, file)
    await worker.finish(ref)
    clock.advance(3 * 86_400)
    await plane.maintenance.prune_now()
    assert await plane.blobs.get(file.digest) == b"kept"
    clock.advance(30 * 86_400)
    await plane.maintenance.prune_now()
    with pytest.raises(JobNotFound):
        await plane.artifacts.list_for_job(NAMESPACE, job_id)
    for table in ("artifacts", "blob_refs"):
        count = Statement("count", f"SELECT count(*) FROM {table}")
        assert (await plane.database.read(count))[0][0] == 0


async def test_artifacts_of_a_job_that_does_not_exist(plane: ControlPlane) -> None:
    with pytest.raises(JobNotFound):
        await plane.artifacts.list_for_job(NAMESPACE, "nobody")
