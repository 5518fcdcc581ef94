"""Stored work is checked against the permissions of the moment at which it runs."""

import contextlib

import msgspec
import pytest

import blixard
from blixard.domain.delivery import DeliverySource
from blixard.domain.grants import Grants
from blixard.domain.image import Image
from blixard.domain.job import NewJob
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.domain.schedule import Schedule, Timing
from blixard.domain.trigger import Trigger
from blixard.domain.worker import Registration
from blixard.errors import BlixardError
from blixard.protocol.images import PutImageRequest
from blixard.protocol.jobs import JobFilter, SubmitRequest
from blixard.protocol.namespaces import SetNamespaceRequest
from blixard.protocol.route import Scope
from blixard.protocol.schedules import PutScheduleRequest
from blixard.protocol.tokens import CreateTokenRequest
from blixard.protocol.triggers import PutTriggerRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, failed, make_spec, submit
from tests.support.triggers import SECRET, deliver

SPEC = make_spec(requirements=JobRequirements(), grants=Grants(read=("/srv/data",)))

# Each generator stores some work, yields while the permissions change, and then makes the work due.


async def queued(rig, worker):
    await submit(rig.plane, spec=SPEC)
    yield


async def automatic_retry(rig, worker):
    await submit(rig.plane, spec=msgspec.structs.replace(SPEC, retry=RetryPolicy(retries=1, delay=10)))
    await worker.finish(await worker.claim_one(), failed())
    yield


async def manual_retry(rig, worker):
    (job,) = await submit(rig.plane, spec=SPEC)
    await rig.plane.commands.cancel_job(NAMESPACE, job)
    yield
    await rig.plane.commands.retry_job(NAMESPACE, job)


async def rerun(rig, worker):
    (job,) = await submit(rig.plane, spec=SPEC)
    await worker.finish(await worker.claim_one())
    yield
    await rig.plane.submissions.rerun(NAMESPACE, job)


async def schedule(rig, worker):
    hourly = Schedule(spec=SPEC, timing=Timing(cron="0 * * * *"), job=NewJob())
    await rig.plane.schedules.put(NAMESPACE, "hourly", PutScheduleRequest(schedule=hourly))
    yield


async def trigger(rig, worker):
    request = PutTriggerRequest(trigger=Trigger(source=DeliverySource.STANDARD, spec=SPEC), secret=SECRET)
    reply = await rig.plane.triggers.put(NAMESPACE, "paid", request)
    yield
    await deliver(rig.plane, reply.trigger.id, "msg_1")


async def named_image(rig, worker):
    await rig.plane.images.put(NAMESPACE, "tools", PutImageRequest.of(Image(base="/srv/data")))
    spec = make_spec(requirements=JobRequirements(image="tools"))
    await submit(rig.plane, spec=spec)
    yield


async def suspended_workflow(rig, worker):
    await rig.start(lambda: blixard.current_job().sleep(600), allow_read=["/srv/data"])
    await rig.drain()
    yield


async def allow(plane, *paths):
    await plane.namespaces.set(NAMESPACE, NAMESPACE, SetNamespaceRequest(is_restricted=True, read=paths))


@pytest.fixture
async def worker(plane):
    await allow(plane, "/srv/data")
    worker = ScriptedWorker(plane)
    registration = Registration(name="shared", offer=OFFER, session=worker.session)
    await plane.workers.register(NAMESPACE, registration, is_shared=True)
    return worker


@pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)
@pytest.mark.parametrize("revoked", [None, "/srv/data", "minimum_isolation"])
@pytest.mark.parametrize(
    "store", [queued, automatic_retry, manual_retry, rerun, schedule, trigger, named_image, suspended_workflow]
)
async def test_stored_work_runs_only_while_it_is_allowed(rig, plane, worker, store, revoked):
    errors = []
    async with contextlib.aclosing(store(rig, worker)) as steps:
        await anext(steps)
        if revoked == "minimum_isolation":  # as after a restart with this setting
            msgspec.structs.force_setattr(plane._core.config, revoked, Isolation.MAXIMUM)
            plane.submissions._minimum_isolation = Isolation.MAXIMUM
        elif revoked:
            await allow(plane)
        try:
            await anext(steps, None)
        except BlixardError as error:
            errors.append(error.message)
    rig.clock.advance(3600)
    await rig.maintain()
    assert len(await worker.claim()) == (0 if revoked else 1)
    if revoked:
        errors += [(await rig.job(job.id)).error for job in (await plane.queries.jobs(NAMESPACE, JobFilter())).jobs]
        errors += [view.problem for view in (await plane.schedules.schedules(NAMESPACE)).schedules]
        assert revoked in str(errors)


async def test_a_revoked_token_stops_no_stored_work(plane, worker):
    made = await plane.tokens.create(NAMESPACE, CreateTokenRequest(name="ci", scopes=(Scope.SUBMIT,)))
    actor = (await plane.tokens.authenticate(made.secret)).actor
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=SPEC, jobs=[NewJob()]), actor=actor)
    await plane.tokens.revoke(NAMESPACE, made.token.id)
    assert await worker.claim_one()
