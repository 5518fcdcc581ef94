"""Placement and permissions of the jobs of installed apps."""

import pytest
from msgspec.structs import replace

from blixard.domain.job import NewJob
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, JobRequirements, WorkerType
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.worker import APP_LABEL, DATABASE_NAMES_LABEL, DATABASES_LABEL, Registration
from blixard.errors import Forbidden, InvalidRequest, SessionExpired, Unavailable
from blixard.protocol.jobs import SubmitRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, make_spec, submit

SHOP = make_spec(requirements=JobRequirements(isolation=Isolation.MINIMAL, app="shop"))


async def app_worker(plane, app="shop", namespace=NAMESPACE, **options):
    offer = replace(OFFER, capabilities={WorkerType.PROCESS: ()}, labels=WORKER_FEATURE_LABELS | {APP_LABEL: app})
    worker = ScriptedWorker(plane, f"session_{namespace}_{app}", offer)
    await plane.workers.register(namespace, Registration(name=app, offer=offer, session=worker.session), **options)
    return worker


async def reasons(plane, job_id):
    return [reason.code for reason in (await plane.queries.why(NAMESPACE, job_id)).reasons]


async def test_only_the_app_claims_its_jobs(plane, worker):
    (job,) = await submit(plane, spec=SHOP, submitter="embedded")
    assert await worker.claim() == await (await app_worker(plane, "blog")).claim() == []
    assert await reasons(plane, job) == ["no_app_worker"]
    assert await plane.adoption.adopt(NAMESPACE, [job], "embedded") == 0
    assert (await (await app_worker(plane)).claim_one()).job_id == job


async def test_unserved_queue_suggests_no_upgrade(plane):
    labels = WORKER_FEATURE_LABELS | {APP_LABEL: "shop"}
    offer = replace(OFFER, labels=labels, queues=("other",))
    await plane.workers.register(NAMESPACE, Registration(name="shop", offer=offer))
    (job,) = await submit(plane, spec=SHOP)
    advice = (await plane.queries.why(NAMESPACE, job)).reasons[0].unblock
    assert "serves queue 'default'" in advice
    assert "version" not in advice


async def test_an_app_claims_no_other_jobs(plane):
    (job,) = await submit(plane)
    await submit(plane, spec=make_spec(requirements=JobRequirements(labels={APP_LABEL: "shop"})))
    await submit(plane, spec=replace(SHOP, requirements=replace(SHOP.requirements, app="*")))
    assert await (await app_worker(plane)).claim() == []
    assert await reasons(plane, job) == ["no_workers"]


async def test_an_app_serves_one_team(plane):
    await plane.namespaces.add(NAMESPACE, "team")
    await plane.submissions.submit("team", SubmitRequest(spec=SHOP, jobs=[NewJob()]))
    assert await (await app_worker(plane, is_shared=True)).claim() == []
    own = await app_worker(plane, namespace="team")
    assert len((await plane.workers.sync("team", own.request(want=1))).claimed) == 1
    with pytest.raises(Forbidden):
        await plane.submissions.submit("team", SubmitRequest(spec=make_spec(), jobs=[NewJob()]))


async def test_input_files_are_refused(plane):
    with pytest.raises(InvalidRequest, match="installed app"):
        await submit(plane, spec=SHOP, inputs=[{"path": "a", "digest": "0" * 64}])


async def test_lost_and_postponed_claims_are_counted(plane, clock):
    worker = await app_worker(plane)
    await submit(plane, spec=SHOP)
    await worker.finish(await worker.claim_one(), Outcome(kind=OutcomeKind.LOST))
    error = AttemptError(type="FunctionNotFound", message="", retry_after=3)
    await worker.finish(await worker.claim_one(), Outcome(kind=OutcomeKind.RELEASED, error=error))
    assert await worker.claim() == []
    clock.advance(3)
    await plane.maintenance.run_once()
    assert [(job.lost, job.unstarted_claims) for job in await worker.claim()] == [(1, 1)]


def project_worker(plane, session, times, names=None, app="shop"):
    labels = {APP_LABEL: app, DATABASES_LABEL: times, DATABASE_NAMES_LABEL: names}
    labels = WORKER_FEATURE_LABELS | {name: value for name, value in labels.items() if value is not None}
    return ScriptedWorker(plane, session, replace(OFFER, capabilities={WorkerType.PROCESS: ()}, labels=labels))


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        pytest.param(("1", "shop"), ("2", "shop"), id="other"),
        pytest.param(("1", "shop"), ("1", "staging"), id="copy"),
        pytest.param(("1", "shop"), ("", "shop"), id="unmigrated"),
    ],
)
async def test_worker_with_another_database_is_refused(plane, clock, earlier, later):
    first, second = project_worker(plane, "session_b", *earlier), project_worker(plane, "session_a", *later)
    await first.register()
    clock.advance(1)
    with pytest.raises(Unavailable, match="checking whether that worker is alive"):
        await second.register()
    await first.register()
    clock.advance(10)
    await first.sync()
    for _ in range(2):  # The first refusal may not have arrived.
        with pytest.raises(InvalidRequest, match=r"worker-session_b, whose project .* uses another database") as caught:
            await second.register()
        assert caught.value.field == "app"
    assert [worker.session for worker in await plane.workers.workers(NAMESPACE)] == [first.session]
    with pytest.raises(SessionExpired):
        await second.claim()


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        pytest.param(("1", "shop"), ("1 2", "shop audit"), id="added"),
        pytest.param(("", "shop"), ("1", "shop"), id="migrated-since"),
        pytest.param((None,), ("1", "shop"), id="was-unreachable"),
        pytest.param(("1", "shop"), (None,), id="is-unreachable"),
        pytest.param(("1", "shop"), ("2", "blog", "blog"), id="other-app"),
    ],
)
async def test_worker_that_may_share_the_database_starts(plane, clock, earlier, later):
    await project_worker(plane, "session_a", *earlier).register()
    clock.advance(1)
    await (worker := project_worker(plane, "session_b", *later)).register()
    (job,) = await submit(plane, spec=replace(SHOP, requirements=replace(SHOP.requirements, app=worker.offer.app)))
    assert (await worker.claim_one()).job_id == job


async def test_silent_worker_only_delays_one_with_another_database(plane, clock):
    first, second = project_worker(plane, "session_a", "1"), project_worker(plane, "session_b", "2")
    await first.register()
    clock.advance(10)
    await first.sync()
    for _ in range(2):
        clock.advance(1)
        with pytest.raises(Unavailable):
            await second.register()
    await plane.workers.close(NAMESPACE, first.session)
    await second.register()
    (job,) = await submit(plane, spec=SHOP)
    assert (await second.claim_one()).job_id == job
