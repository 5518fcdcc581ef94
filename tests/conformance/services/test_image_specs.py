"""What the control plane does for a job with an image, on every store."""

import pytest

from blixard.domain.image import Image
from blixard.domain.payload import WasmPayload
from blixard.domain.quota import Quota
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.schedule import Schedule, Timing
from blixard.domain.trigger import DeliverySource, Trigger
from blixard.errors import BlobNotFound, Forbidden, InvalidRequest, QuotaExceeded
from blixard.protocol.namespaces import SetNamespaceRequest
from blixard.protocol.schedules import PutScheduleRequest
from blixard.protocol.triggers import PutTriggerRequest
from tests.conformance.services.worker import NAMESPACE, completed, make_spec, submit
from tests.support.triggers import SECRET

INDEX = "https://example.org/simple"


def spec_with(requirements=JobRequirements(), **image):  # noqa: B008 -- immutable
    return make_spec(image=Image(**image), requirements=requirements)


async def test_a_lock_is_kept_for_jobs_schedules_and_triggers(plane):
    locks = [await plane.blobs.put(f"rich=={number}".encode()) for number in range(5)]
    await submit(plane, spec=spec_with(lock=locks[0]))
    for first, second in (locks[1:3], locks[3:]):
        schedule = Schedule(spec=spec_with(lock=first), timing=Timing(cron="0 * * * *"))
        await plane.schedules.put(NAMESPACE, "one", PutScheduleRequest(schedule=schedule, replace=True))
        trigger = Trigger(source=DeliverySource.STANDARD, spec=spec_with(lock=second))
        await plane.triggers.put(NAMESPACE, "one", PutTriggerRequest(trigger=trigger, secret=SECRET, replace=True))
        assert await plane.maintenance._pruner._maintenance.referenced_blobs(locks) == {locks[0], first, second}


async def test_a_build_reaches_only_the_hosts_that_its_namespace_may(plane):
    await plane.namespaces.set(
        NAMESPACE, NAMESPACE, SetNamespaceRequest(is_restricted=True, hosts=("example.org:443",))
    )
    await submit(plane, spec=spec_with(index=INDEX))
    for image in ({"index": "https://example.net/simple"}, {"hosts": ("example.net:443",)}):
        with pytest.raises(Forbidden, match=r"example\.net:443"):
            await submit(plane, spec=spec_with(**image))


async def test_a_base_comes_only_from_the_paths_and_registries_that_its_namespace_may_use(plane):
    allowed = SetNamespaceRequest(is_restricted=True, hosts=("example.org:443",), read=("/srv/app.tar",))
    await plane.namespaces.set(NAMESPACE, NAMESPACE, allowed)
    for base in ("example.org/app", "/srv/app.tar:1"):
        await submit(plane, spec=spec_with(base=base))
    for base, excess in (("/srv/other.tar", "/srv/other.tar"), ("localhost:5000/app", "127.0.0.1:5000")):
        with pytest.raises(Forbidden, match=excess):
            await submit(plane, spec=spec_with(base=base))


async def test_an_image_that_cannot_be_used_is_refused(plane):
    for spec, error, reason in (
        (spec_with(lock="0" * 64), BlobNotFound, "0000"),
        (spec_with(index=INDEX, secrets=("INDEX_PASSWORD",)), InvalidRequest, "INDEX_PASSWORD"),
        (spec_with(files="0" * 64), InvalidRequest, "snapshot"),
        (spec_with(JobRequirements(isolation=Isolation.MINIMAL)), InvalidRequest, "requires a sandbox"),
        (make_spec(image=Image(), payload=WasmPayload(module="0" * 64)), InvalidRequest, "Wasm"),
    ):
        with pytest.raises(error, match=reason):
            await submit(plane, spec=spec)


async def test_dependency_files_count_as_storage_until_their_job_expires(plane, worker, clock):
    digest = await plane.blob_access.put(NAMESPACE, bytes(2 << 20))
    image = Image(lock=digest, requirements=["pyproject.toml"])
    await submit(plane, spec=make_spec(image=image, requirements=JobRequirements()))
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(storage_mb=1))
    with pytest.raises(QuotaExceeded, match="storage"):
        await submit(plane)
    await worker.finish(await worker.claim_one(), completed())
    clock.jump(3650 * 86400)
    assert (await plane.maintenance.prune_now())["blobs"] == 1
