"""A day's traffic. Every day uses new names and keys, so whatever still grows after its retention is a leak.

To add a feature, write a function with ``@daily`` that uses it through the services.
"""

import hashlib
import hmac
from functools import partial

import msgspec
import pytest

import blixard
from blixard import __version__
from blixard.core.services.maintenance.config import DAY
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.cluster import ClusterRepository, StoredJoinToken
from blixard.domain.artifact import Artifact
from blixard.domain.audit import AuditRecord
from blixard.domain.delivery import DeliverySource
from blixard.domain.dependency import Dependency
from blixard.domain.grants import InputFile
from blixard.domain.job import NewJob
from blixard.domain.job_io.log import LogRecord
from blixard.domain.job_io.manifest import Manifest, ManifestFile
from blixard.domain.job_io.stream import ChangeKind, StreamChange, StreamValue
from blixard.domain.job_limits import Limit, LimitRule, Share
from blixard.domain.lease import AttemptProgress
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.quota import Quota
from blixard.domain.requirements import JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.domain.schedule import Schedule, Timing
from blixard.domain.trigger import Trigger
from blixard.domain.unique import Unique, UniqueScope
from blixard.protocol import routes
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.protocol.cluster import NewNode
from blixard.protocol.jobs import OpenBatchRequest, SignalRequest, SubmitRequest
from blixard.protocol.jobs.functions import DeployRequest, FunctionCall, FunctionDefinition
from blixard.protocol.workers import JobCallRequest, LogBatch, StreamBatch
from blixard.sandboxes.fleet.placement import SandboxOffer
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from blixard.server.dashboard.forms.once import FORM_KEY_SECONDS
from tests.conformance.services.worker import NAMESPACE, completed, failed, make_spec
from tests.conformance.services.workflows.conftest import Rig
from tests.conformance.services.workflows.jobs import echo
from tests.support import webhooks
from tests.support.triggers import SECRET, deliver
from tests.year.simulation import script

DAILY = []


def daily(function):
    DAILY.append(function)
    return function


def digest_of(text):
    return hashlib.sha256(text.encode()).hexdigest()


@script
async def fails(year, worker, ref):
    batch = LogBatch(ref=ref, offset=0, records=[LogRecord(year.clock.now(), "stdout", b"x\n")], ended=ref.attempt > 1)
    await year.plane.workers.append_logs(NAMESPACE, worker.session, [batch])
    return Outcome(kind=OutcomeKind.FAILED, error=AttemptError(type="ValueError", message=f"no customer {year.word()}"))


@script
async def uses_everything(year, worker, ref):
    calls = {
        "step_done": {"position": 0, "name": "a", "started_at": year.clock.now(), "value": "x" * 2000},
        "warn": {"topic": "limit", "text": year.word()},
        "yield": {"position": 0, "value": 1},
        "publish": {"key": year.word(), "value": 1, "number": 0, "mark": "[]"},
        "submit": {"function": "jobs:child", "arguments": [[], {}], "key": "1"},
    }
    for number, (kind, payload) in enumerate(calls.items(), 1):
        request = JobCallRequest(ref=ref, number=number, kind=kind, payload=msgspec.Raw(msgspec.json.encode(payload)))
        await year.plane.workers.call(NAMESPACE, worker.session, request)
    emitted = StreamChange(ChangeKind.VALUES, "step 0", None, [StreamValue(msgspec.Raw(b"1"))])
    withdrawal = [StreamChange(kind, "step 0") for kind in (ChangeKind.BEGIN, ChangeKind.END)]
    await year.plane.streams.change(worker.session, [StreamBatch(ref, 1, [emitted, *withdrawal])])
    await year.plane.steps.signal(NAMESPACE, ref.job_id, SignalRequest(name="go"))
    await worker.sync(progress=[AttemptProgress(ref=ref, done=1)])
    artifact = Artifact(name="out", size=10, digest=await year.blob())
    await year.plane.artifacts.add(NAMESPACE, worker.session, ref, [artifact])
    saved = Artifact(name="epoch", size=10, digest=await year.blob())
    await year.plane.artifacts.save_checkpoint(NAMESPACE, worker.session, ref, [saved])
    return msgspec.structs.replace(completed(b"null"), result_blob=await year.blob())


@daily
async def workflows(year):
    def body():
        with pytest.raises(ValueError, match="invalid literal"):
            blixard.current_job().step("parse", int, "x")
        return len(echo.submit({1}).result()) + sum(echo.map([2, 3]))

    def count_down(left=2):
        echo.submit(left).result()
        return blixard.current_job().continue_as_new("main", left - 1) if left else "done"

    await year.work()  # The rig would try to import the scripted jobs.
    rig = Rig(year.plane, year.clock)
    assert await rig.result(count_down) == "done"
    assert await rig.result(body) == 6
    cancelled = await rig.start(body)
    await rig.step()
    await year.plane.commands.cancel_job(NAMESPACE, cancelled)
    await rig.maintain()
    await rig.drain()
    rig.paused.close()


@daily
async def sandboxes(year):
    """A sandbox runs on a worker, pauses with a checkpoint, and later expires."""
    worker = await year.start_worker()
    calls = WorkerCalls(year.plane, NAMESPACE, worker.session)
    await calls.register(year.word().encode(), SandboxOffer(1, ()))
    request = CreateSandboxRequest(id=f"box_{year.word()}", name=year.word(), keep=3 * DAY)
    await calls.rows.create(SandboxRow.new(NAMESPACE, request, calls._holder))
    row = await calls.begin_run(request.id, 0)
    chunks = [await calls.put_chunk(request.id, year.word().encode())]
    await calls.end_run(request.id, row.run, row.record)
    await calls.commit(request.id, row.run, Checkpoint(chunks, year.now(), False), chunks)


@daily
async def worker_crash(year):
    await year.submit("plain", count=5)
    worker = await year.start_worker()
    assert len(await worker.claim(2)) == 2
    lost = 0
    for _ in range(9):
        year.clock.advance(2)
        lost += (await year.plane.maintenance.run_once())["leases_lost"]
    assert lost == 2


@daily
async def broken_host(year):
    """A job fails on one of two workers, and its retry goes to the other."""
    await year.work()
    broken = await year.start_worker()
    healthy = await year.start_worker()
    await year.submit(year.word(), retry=RetryPolicy(retries=1, delay=0))
    await broken.finish(await broken.claim_one(), failed())
    assert await broken.claim() == []
    await healthy.finish(await healthy.claim_one())
    for worker in (broken, healthy):
        await year.plane.workers.close(NAMESPACE, worker.session)


@daily
async def large_job(year):
    """A worker reserves for a job, which then replaces a large checkpoint."""
    await year.work()
    worker = await year.start_worker()
    await year.submit("small", count=2, requirements=JobRequirements(cpus=1))
    small = await worker.claim_one()
    await year.submit("large", NewJob(priority=9), requirements=JobRequirements(cpus=4))
    assert (await worker.sync(want=1, free_cpus=3)).claimed == []
    await worker.finish(small)
    large = await worker.claim_one()
    for _ in range(2):
        year.clock.advance(1)
        files = [Artifact(name="weights", size=2**30, digest=await year.blob())]
        # Unlike the service, the repository does not compare the size with the blob's.
        await year.plane.artifacts._artifacts.save_checkpoint(worker.session, large, files, None, year.clock.now())
    await worker.finish(large)
    await year.plane.workers.close(NAMESPACE, worker.session)


@daily
async def jobs(year):
    await year.plane.limits.set(NAMESPACE, "each", LimitRule(concurrency=1, rate="10/s"))
    for _ in range(3):
        await year.submit("tenant", share=Share(year.word()), limits=(Limit("each", year.word()),), tags=(year.word(),))
    await year.submit("fails", retry=RetryPolicy(retries=1))
    await year.submit("unique", NewJob(unique=Unique(key=year.word(), scope=UniqueScope.TIME, seconds=7 * DAY)))
    await year.submit("sticky", requirements=JobRequirements(sticky=year.word()))
    await year.submit("later", NewJob(delay=20 * DAY))
    await year.submit("expires", requirements=JobRequirements(labels={"zone": year.word()}), expires=60)
    await year.submit("customer", queue=year.word())
    unique = NewJob(unique=Unique(key=year.word()))
    await year.plane.commands.cancel_job(NAMESPACE, await year.submit("cancelled", unique))
    embedded = SubmitRequest(spec=year.spec(year.word()), jobs=[NewJob()])
    await year.plane.submissions.submit(NAMESPACE, embedded, submitter=year.word())


@daily
async def sequences(year):
    key = year.word()
    await year.submit("fails", NewJob(sequence=key))
    await year.plane.commands.cancel_job(NAMESPACE, await year.submit("cancelled", NewJob(sequence=key)))
    await year.submit("plain", NewJob(sequence=key))


@daily
async def maps_and_dependencies(year):
    parent = await year.submit("uses_everything", NewJob(arguments_blob=await year.blob()))
    identity = digest_of(str(year.day % 20))  # A map's id returns after its jobs were pruned.
    batch = await year.plane.batches.open_batch(NAMESPACE, OpenBatchRequest(name="map", identity=identity, total=5))
    request = SubmitRequest(spec=year.spec("map"), jobs=[NewJob()] * 5, batch=batch.id, first_index=0)
    await year.plane.submissions.submit(NAMESPACE, request)
    await year.submit("after", NewJob(after=(Dependency(job=parent), Dependency(job=batch.id))))
    assert any("after" in claim for claim in await year.work())
    assert len((await year.plane.queries.batch_results(NAMESPACE, batch.id)).results) == 5


@daily
async def deployment(year):
    plane = year.plane
    await plane.functions.deploy(NAMESPACE, "app", DeployRequest(functions=[FunctionDefinition(spec=year.spec("new"))]))
    await plane.functions.submit(NAMESPACE, "new", FunctionCall())
    schedule = Schedule(spec=year.spec("tick"), timing=Timing(cron="0 */8 * * *"))
    await plane.schedules.put(NAMESPACE, "tick", routes.PutScheduleRequest(schedule=schedule, replace=True))
    await plane.images.put(NAMESPACE, "app", routes.PutImageRequest(lock=await year.blob()))


@daily
async def triggers_and_webhooks(year):
    if year.day == 0:
        await webhooks.add(year.plane, year.receiver.url, "failures", job_name="fails")
    trigger = Trigger(source=DeliverySource.GITHUB, spec=year.spec("push"))
    request = routes.PutTriggerRequest(trigger=trigger, secret=SECRET, replace=True)
    view = (await year.plane.triggers.put(NAMESPACE, "push", request)).trigger
    body = msgspec.json.encode({"ref": year.word()})
    signature = hmac.new(SECRET.encode(), body, "sha256").hexdigest()
    headers = {"x-github-delivery": year.word(), "x-hub-signature-256": f"sha256={signature}"}
    assert (await year.plane.triggers.deliver(view.id, headers, body)).job


@daily
async def tokens_and_logins(year):
    plane = year.plane
    request = routes.CreateTokenRequest(name=year.word(), scopes=(routes.Scope.ADMIN,), expires_in=3600)
    caller = await plane.tokens.authenticate((await plane.tokens.create(NAMESPACE, request)).secret)
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=year.spec("ci"), jobs=[NewJob()]), actor=caller.actor)
    for _ in range(2):  # The first is abandoned.
        login = await plane.sign_ins.begin(routes.BeginSignInRequest(digest=digest_of(year.word()), client="cli"), "")
    await plane.sign_ins.confirm(login.code, caller.token_id)
    record = partial(AuditRecord, at=0, namespace=NAMESPACE, role="admin", address="")
    await plane.audit.record(record(actor=caller.name, token=caller.token_id, action="deploy", subject="app"))


@daily
async def dashboard_form(year):
    digest = digest_of(year.word())
    await year.plane.form_keys.claim(digest, "request", year.plane.clock.now(), FORM_KEY_SECONDS)
    await year.plane.form_keys.answer(digest, "outcome")


@daily
async def temporary_team(year):
    """A namespace for a preview deployment is set up, used and removed."""
    plane = year.plane
    team = year.word()
    await plane.namespaces.add(NAMESPACE, team)
    await year.blob(team)
    await plane.quotas.set(NAMESPACE, team, Quota(running=1, storage_mb=1))
    await plane.limits.set_queue(team, "default", LimitRule(concurrency=1))
    await plane.secrets.set(team, "KEY", routes.SetSecretRequest(value=year.word()))
    await plane.tokens.create(team, routes.CreateTokenRequest(name="ci", scopes=(routes.Scope.READ,)))
    await plane.webhooks.add(team, routes.AddWebhookRequest(name="hook", url=year.receiver.url))
    spec = make_spec(requirements=JobRequirements(), share=Share("tenant"))
    request = routes.PutTriggerRequest(trigger=Trigger(source=DeliverySource.STANDARD, spec=spec), secret=SECRET)
    view = (await plane.triggers.put(team, "paid", request)).trigger
    assert (await deliver(plane, view.id, "message")).job
    for _ in range(5):
        if (await plane.namespaces.remove(NAMESPACE, team, cancel=True)).done:
            return
        year.clock.advance(2)
    pytest.fail("the namespace was not removed")


@daily
async def cluster_registry(year):
    """Only the registry takes part, since a Raft node cannot run on the fake clock."""
    registry = ClusterRepository(year.plane.database, STATEMENTS)
    now = year.clock.now()
    if year.day == 0:
        node = NewNode(id=1, raft="127.0.0.1:1", api="127.0.0.1:2", http="127.0.0.1:3", key="key", version=__version__)
        await registry.add_first(node, now)
    assert await registry.add_token(StoredJoinToken(id=year.word(), expires_at=now + 1, uses_left=1), year.word(), now)


@daily
async def input_directories(year):
    manifest = msgspec.json.encode(Manifest((ManifestFile("weights", await year.blob()),)))
    directory = InputFile(path="model/", digest=await year.plane.blob_access.put(NAMESPACE, manifest))
    await year.submit("reads_a_directory", NewJob(inputs=(directory,)))


@daily
async def outbox_reports(year):
    await year.plane.apps.report(NAMESPACE, routes.OutboxReport(app=year.word(), name="default"))
