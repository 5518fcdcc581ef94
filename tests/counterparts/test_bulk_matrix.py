"""Every bulk operation on every kind of job, in memory. Celery and Django make their submissions once, for real."""

import subprocess
import sys

import msgspec
import pytest

import blixard
from blixard.core.services.jobs import celery_tasks
from blixard.core.services.maintenance.pruner import Pruner
from blixard.domain.job import NewJob
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.schedule import Schedule, Timing
from blixard.domain.worker import APP_LABEL
from blixard.protocol.bulk import CHORD_WARNING
from blixard.protocol.jobs import JobFilter, SubmitRequest
from blixard.protocol.limits import FunctionName
from blixard.protocol.schedules import PutScheduleRequest
from blixard.sdk.installed.outbox import decode_request
from tests.conformance.services.conftest import clock  # noqa: F401 -- a fixture
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, failed, make_spec, submit
from tests.conformance.services.workflows.conftest import plane, rig  # noqa: F401 -- fixtures
from tests.conformance.services.workflows.jobs import echo
from tests.counterparts.celery_rig import open_celery_project
from tests.support.bulk import run_bulk

# ruff: noqa: F811 -- the imported fixtures
pytestmark = pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)

ORDER = "order 4711"
DAY = 86400
CANCELLED = {"states": ("cancelled",)}
CALLS = {
    "task": f"app.send_task('shop.mail', [{ORDER!r}], task_id='mail')",
    "other": "app.send_task('shop.other')",
    "retry": "app.send_task('shop.mail', task_id='mail', retries=2)",
    "large": "app.send_task('shop.mail', ['x' * 70_000], task_id='an unusual id')",
    "stamped": "(s := part.s(1), s.stamp(customer=77), s.delay())",
    "revoke": "app.control.revoke(['mail', 'an unusual id'])",
    "revoke stamp": "app.control.revoke_by_stamped_headers({'customer': 77})",
    "chunks": "part.chunks([(n,) for n in range(2000)], 1000).apply_async()",
    "group": "group(part.s(1), part.s(2)).delay()",
    "chord": "chord([part.s(1), part.s(2)])(total.s())",
    "chain in chord": "chord([part.s(1) | part.s(), part.s(2) | part.s()])(total.s())",
    "pickled chord": "chord([part.s(n).set(serializer='pickle') for n in (1, 2)])(total.s())",
    "large chord": "chord([part.s(n * 70_000) for n in 'ab'])(total.s())",
}
DJANGO = f"""
import django
from django.conf import settings
from django.core.management import call_command

settings.configure(
    INSTALLED_APPS=["blixard.django"],
    DATABASES=dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")),
    TASKS=dict(default=dict(BACKEND="blixard.django.Backend")),
)
django.setup()
call_command("migrate", verbosity=0)
import mails
from blixard.django.models import OutboxRow

mails.send.enqueue({ORDER!r})
print(OutboxRow.objects.get().request)
"""


def record(project, call):
    """Return the last submission that a call makes, and its blob."""
    assert project.evaluate(f"({call}, 'sent')[1]") == "sent"
    job = project.client.job(project.client.jobs(limit=1).jobs[0].id)
    new = NewJob(id=job.id, arguments=job.arguments, arguments_blob=job.arguments_blob, headers=job.headers)
    return SubmitRequest(spec=job.spec, jobs=[new]), job.arguments_blob and project.client.get_blob(job.arguments_blob)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    home = tmp_path_factory.mktemp("matrix")
    (home / "mails.py").write_text("from django_tasks import task\n@task\ndef send(order): pass\n")
    row = subprocess.check_output([sys.executable, "-c", DJANGO], cwd=home, text=True)
    found = {("django", "task"): (decode_request(row), None)}
    with open_celery_project(tmp_path_factory) as project:
        found |= {("celery", name): record(project, call) for name, call in CALLS.items()}
        with open_celery_project(tmp_path_factory, server=project.url) as other:
            found["another app", "revoke"] = record(other, CALLS["revoke"])
    return found


@pytest.fixture
def send(plane, recorded):
    async def send(kind, name="task"):
        request, blob = recorded[kind, name]
        if blob:
            await plane._core.blobs.put(blob)
        return (await plane.submissions.submit(NAMESPACE, request)).ids[0]

    return send


@pytest.fixture(params=["plain", "child", "workflow child", "workflow", "scheduled", "django", "celery"])
def kind(request):
    return request.param


@pytest.fixture
async def job(rig, plane, send, kind):
    """A due job of each kind. Another job, which no operation selects, must stay as it is."""
    new = NewJob(arguments=msgspec.Raw(msgspec.json.encode([[ORDER], {}])))
    (bystander,) = await submit(plane, spec=make_spec("bystander"), delay=DAY)
    before = await rig.job(bystander)
    if kind in {"plain", "workflow"}:
        spec, _ = rig.prepare(None, workflow=kind == "workflow")
        await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=spec, jobs=[new]))
    elif kind == "child":
        await rig.start(lambda: blixard.current_job().submit(echo, ORDER), workflow=False)
        await rig.step()
    elif kind == "workflow child":
        await rig.start(lambda: echo.submit(ORDER).result())
        await rig.step()
    elif kind == "scheduled":
        schedule = Schedule(spec=make_spec(), job=new, timing=Timing(cron="0 * * * *"))
        await plane.schedules.put(NAMESPACE, "hourly", PutScheduleRequest(schedule=schedule))
        rig.clock.advance(3600)
        await rig.maintain()
    else:
        await send(kind)
    yield await rig.job((await plane.queries.jobs(NAMESPACE, JobFilter())).jobs[0].id)
    assert await rig.job(bystander) == before


async def join(plane, job, queue=None):
    app = job.spec.requirements.app
    labels = OFFER.labels | ({APP_LABEL: app} if app else {})
    offer = msgspec.structs.replace(OFFER, labels=labels, queues=(queue or job.spec.queue,))
    worker = ScriptedWorker(plane, offer=offer)
    await worker.register()
    return worker


async def finish(plane, job, outcome=None):
    worker = await join(plane, job)
    await worker.finish(await worker.claim_one(), outcome)


async def check_retry(rig, job, kind, state):
    done = await run_bulk(rig.plane, "retry", {"name": job.spec.name, "states": (state,)})
    expected = (0, {"workflow_child": 1}, state) if kind == "workflow child" else (1, {}, "pending")
    assert (done.changed, done.skipped, (await rig.job(job.id)).state) == expected


async def test_cancel_and_undo(rig, plane, job, kind):
    assert (await run_bulk(plane, "cancel", {"name": job.spec.name})).changed == 1
    await check_retry(rig, job, kind, "cancelled")


async def test_retry(rig, plane, job, kind):
    await finish(plane, job, failed(retryable=False))
    await check_retry(rig, job, kind, "failed")


async def test_move(plane, job):
    assert (await run_bulk(plane, "move", {"name": job.spec.name}, to_queue="slow")).changed == 1
    worker = await join(plane, job, "slow")
    assert (await worker.claim_one()).job_id == job.id


async def test_pause(plane, job):
    worker = await join(plane, job)
    await plane.function_pauses.pause(NAMESPACE, FunctionName(name=job.spec.name))
    assert await worker.claim() == []
    await plane.function_pauses.resume(NAMESPACE, FunctionName(name=job.spec.name))
    assert (await worker.claim_one()).job_id == job.id


async def test_search(plane, job):
    for text, expected in ((ORDER, [job.id]), ("order 4712", [])):
        assert [found.id for found in (await plane.queries.jobs(NAMESPACE, JobFilter(contains=text))).jobs] == expected


async def test_delete(plane, job, kind):
    assert (await run_bulk(plane, "delete", {"name": job.spec.name})).kept_ids == [job.id]
    await finish(plane, job)
    done = await run_bulk(plane, "delete", {"name": job.spec.name})
    assert (done.changed, done.kept) == ((0, 1) if kind == "workflow child" else (1, 0))


@pytest.mark.parametrize("kind", ["celery"])
class TestCelery:
    @pytest.mark.parametrize("naming", [{"error": "TaskRevokedError"}, {"problem": 1}])
    async def test_a_discarded_task_is_retried_only_by_its_error(self, plane, job, naming):
        error = AttemptError(type="TaskRevokedError", message="revoked", retryable=False)
        await finish(plane, job, Outcome(kind=OutcomeKind.FAILED, error=error))
        await plane.maintenance.update_history()
        done = await run_bulk(plane, "retry")
        assert (done.changed, done.skipped) == (0, {"revoked": 1})
        assert (await run_bulk(plane, "retry", naming)).changed == 1

    async def test_a_revoked_task_that_fails_by_itself_is_skipped(self, plane, job, send, kind):
        worker = await join(plane, job)
        ref = await worker.claim_one()
        await send(kind, "revoke")
        await worker.finish(ref, failed(retryable=False))
        done = await run_bulk(plane, "retry")
        assert (done.changed, done.skipped) == (0, {"revoked": 1})
        assert (await run_bulk(plane, "delete", error_type="TaskRevokedError")).changed == 0
        assert (await run_bulk(plane, "retry", error_type="TaskRevokedError")).changed == 1

    async def test_undo_skips_revoked_tasks(self, plane, clock, send, kind, monkeypatch):
        monkeypatch.setattr(celery_tasks, "MAX_BATCH_JOBS", 1)
        for name in ("task", "retry", "large", "stamped", "other", "revoke", "revoke stamp"):
            await send(kind, name)
        await run_bulk(plane, "cancel", {"queue": "celery"})
        clock.advance(1)
        done = await run_bulk(plane, "retry", CANCELLED)
        assert (done.changed, done.skipped) == (1, {"revoked": 4})
        assert (await run_bulk(plane, "retry", CANCELLED, error_type="TaskRevokedError")).changed == 4
        await run_bulk(plane, "cancel", {"queue": "celery"})
        assert (await run_bulk(plane, "retry", CANCELLED)).changed == 5, "the retry has overruled the revocations"

    async def test_a_revocation_stays_as_long_as_its_task(self, rig, plane, send, kind):
        await plane.commands.cancel_job(NAMESPACE, await send(kind))
        await finish(plane, await rig.job(await send(kind, "revoke")))
        for days, skipped, stored in ((29, {"revoked": 1}, 2), (2, {}, 0)):
            rig.clock.advance(days * DAY)
            await plane.maintenance.find(Pruner).run_once()
            assert ((await run_bulk(plane, "retry", CANCELLED)).skipped, await rig.count("jobs")) == (skipped, stored)

    async def test_unrelated_revocations_are_ignored(self, rig, plane, send, kind):
        expired = await rig.job(await send(kind, "revoke"))
        rig.clock.advance(DAY)
        await plane.commands.cancel_job(NAMESPACE, await send(kind))
        await send("another app", "revoke")
        for arguments in ([[], {}], [["{"], {}], [['{"ids": 1}'], {}], [['{"x":' + "[" * 9999], {}]):
            await submit(plane, spec=expired.spec, arguments=arguments)
        assert (await run_bulk(plane, "retry", CANCELLED)).changed == 1

    async def test_a_pause_lists_chunks(self, plane, send, kind):
        for name in ("task", "group", "chunks"):
            await send(kind, name)
        for name, expected in (("shop.part", ("celery.starmap",)), ("shop.mail", ())):
            assert (await plane.function_pauses.pause(NAMESPACE, FunctionName(name=name))).not_held == expected

    async def test_revocations_are_not_moved(self, plane, send, kind):
        await send(kind, "revoke")
        done = await run_bulk(plane, "move", to_queue="slow")
        assert (done.changed, done.skipped) == (0, {"revocation": 1})

    async def test_tasks_are_not_names_of_one_function(self, plane, job, send, kind):
        await send(kind, "other")
        assert (await plane.function_pauses.pause(NAMESPACE, FunctionName(name=job.spec.name))).not_held == ()

    @pytest.mark.parametrize("name", ["group", *(name for name in CALLS if "chord" in name)])
    async def test_retrying_a_chord_warns(self, rig, plane, send, kind, name):
        job_id = await send(kind, name)
        await finish(plane, await rig.job(job_id), failed(retryable=False))
        assert not (await rig.detail(job_id)).warnings
        done = await run_bulk(plane, "retry")
        assert done.warnings == list((await rig.detail(job_id)).warnings) == [CHORD_WARNING] * ("chord" in name)

    async def test_a_warning_downloads_few_messages(self, plane, send, kind, monkeypatch):
        monkeypatch.setattr(celery_tasks, "MAX_CHORD_BLOBS", 1)
        for name in ("large chord", "large"):
            await plane.commands.cancel_job(NAMESPACE, await send(kind, name))
        assert (await run_bulk(plane, "retry", CANCELLED)).warnings == []
