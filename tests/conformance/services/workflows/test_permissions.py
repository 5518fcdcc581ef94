"""A child has its own options but never more permissions than its workflow, whatever the workflow's code sends."""

import importlib
import sys
from unittest.mock import AsyncMock

import msgspec
import pytest

import blixard
from blixard.core.services.jobs import workflows
from blixard.core.storage.database import Statement
from blixard.domain.dependency import Dependency
from blixard.domain.grants import Grants, InputFile
from blixard.domain.identifiers.ids import TURN_TAG
from blixard.domain.job import NewJob
from blixard.domain.job_io.workflow_call import (
    ChildCalls,
    ChildRoute,
    ChildSubmission,
    EntryKind,
    JournalEntry,
    MapPage,
    Suspension,
    WorkflowCall,
)
from blixard.domain.job_limits import Share
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload, FunctionPayload, WasmPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules.limits import MAX_WORKFLOW_CHILDREN, MAX_WORKFLOW_DEPTH
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique
from blixard.errors import BlixardError, BlobNotFound, Conflict, Forbidden, InvalidRequest, LeaseLost, LimitExceeded
from blixard.protocol.images import PutImageRequest
from blixard.protocol.jobs import OpenBatchRequest
from blixard.protocol.secrets import SetSecretRequest
from blixard.protocol.system import RemoveJobsRequest
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, failed, make_spec, submit
from tests.conformance.services.workflows.conftest import cluster_in_release, value_of
from tests.conformance.services.workflows.jobs import app, bodies, calls, echo, flow

PARENT = {
    "secrets": ["KEY"],
    "allow_read": ["/in"],
    "allow_write": ["/out"],
    "allow_net": ["a.org:443"],
    "share": "one",
}
CHILD = JobSpec(name="child", payload=FunctionPayload(function="jobs:child"))
NULL = msgspec.Raw(b"null")


def error_in(work):
    try:
        work()
    except BlixardError as error:
        return type(error).__name__, getattr(error, "field", None), error.hint
    return None


async def set_secrets(plane):
    for name in ("KEY", "OTHER"):
        await plane.secrets.set(NAMESPACE, name, SetSecretRequest(value=f"value of {name}"))


async def test_a_child_has_its_own_options_and_only_the_permissions_that_it_declares(rig):
    await set_secrets(rig.plane)
    own = {
        "queue": "gpu",
        "retries": 3,
        "labels": {"zone": "a"},
        "secrets": ["KEY"],
        "allow_read": ["/out"],
        "priority": 2,
    }
    assert await rig.result(lambda: [echo.options(**own).submit(1), echo.submit(2)], **PARENT, priority=2) == [1, 2]
    first, second = await rig.named()
    assert (first.spec.queue, first.spec.retry.retries, first.priority) == ("gpu", 3, 2)
    assert (first.spec.secrets, first.spec.grants) == (("KEY",), Grants(read=("/out",)))
    assert (second.spec.secrets, second.spec.grants, second.spec.share) == ((), Grants(), Share("one"))
    assert not second.spec.workflow


async def test_each_excess_permission_is_forbidden_and_names_the_option_to_add(rig):
    await set_secrets(rig.plane)
    excess = [
        ("secrets", ["OTHER"]),
        ("allow_read", ["/in/below"]),
        ("allow_read", ["relative"]),
        ("allow_write", ["/in"]),
        ("allow_net", True),
        ("allow_net", ["b.org:443"]),
        ("allow_net", ["pip"]),
        ("allow_net", ["shop.key"]),
        ("isolation", "minimal"),
        ("priority", 1),
        ("share", "two"),
    ]

    def body():
        return [error_in(lambda pair=pair: echo.options(**dict([pair])).submit(1)) for pair in excess]

    for (option, _), (kind, _, hint) in zip(excess, await rig.result(body, **PARENT), strict=True):
        assert (kind, hint.partition("=")[0]) == ("Forbidden", f"add {option}")
    assert await rig.named() == []


async def test_a_child_has_its_own_image_whose_build_gets_no_more_than_the_workflow(rig, tmp_path):
    await rig.plane.secrets.set(NAMESPACE, "INDEX_PASSWORD", SetSecretRequest(value="password"))
    private = blixard.Image(packages=("own",), index="https://index.org/simple", secrets=("INDEX_PASSWORD",))
    await rig.plane.images.put(NAMESPACE, "private", PutImageRequest.of(private))
    (tmp_path / "requirements.txt").write_text("rich==14.0.0\n")
    options = [
        {"image": blixard.Image(lock="requirements.txt")},
        {"image": blixard.Image(hosts=("a.org:443",))},
        {"image": blixard.Image(hosts=("b.org:443",))},
        {"image": blixard.Image(lock=await rig.plane.blobs.put(b"foreign"))},
        {"image": "private"},
        {"image": msgspec.structs.replace(private, index="https://a.org/simple")},
        {"secrets": ["INDEX_PASSWORD"]},
    ]

    def body():
        return [error_in(echo.options(**each).call(number).submit) is None for number, each in enumerate(options)]

    assert await rig.result(body, allow_net=["a.org:443"]) == [True, True, False, False, False, False, False]
    assert await rig.plane.blobs.get((await rig.named())[0].spec.image.lock) == b"rich==14.0.0\n"
    allowed = await rig.result(body, allow_net=["a.org:443"], image=private)
    assert allowed == [True, True, False, False, True, False, False]


async def test_a_child_cannot_run_its_own_commands_with_the_access_of_the_workflows_build(rig):
    await rig.plane.secrets.set(NAMESPACE, "INDEX_PASSWORD", SetSecretRequest(value="password"))
    own = blixard.Image(
        base="python:3.13", commands=("true",), index="https://index.org/simple", secrets=("INDEX_PASSWORD",)
    )
    images = [msgspec.structs.replace(own, commands=commands) for commands in (("true",), (), ("true", "env"))]

    def body():
        return [error_in(echo.options(image=each).call(number).submit) is None for number, each in enumerate(images)]

    assert await rig.result(body, image=own) == [True, True, False]


async def test_a_childs_url_requirement_needs_the_workflows_own_access(rig, tmp_path):
    own = blixard.Image(packages=("x @ https://a.org/x.whl",), hosts=("a.org:443",))
    chosen = "x @ https://a.org/x.whl?text"
    (tmp_path / "requirements.txt").write_text(chosen)
    await rig.plane.images.put(NAMESPACE, "named", PutImageRequest(packages=(chosen,)))
    images = [own, "named", msgspec.structs.replace(own, packages=(chosen,))]
    images += [blixard.Image(packages=(chosen,)), blixard.Image(lock="requirements.txt")]

    def body():
        return [error_in(echo.options(image=each).call(number).submit) is None for number, each in enumerate(images)]

    assert await rig.result(body, image=own) == [True, True, False, False, False]
    assert await rig.result(body, allow_net=["a.org:443"]) == [True] * 5


async def test_a_childs_dependency_files_need_access_to_the_index(rig, tmp_path):
    (tmp_path / "requirements.txt").write_text("--only-binary :all:\nrich")

    def body():
        return error_in(echo.options(image=blixard.Image(lock="requirements.txt")).call(1).submit) is None

    assert [await rig.result(body), await rig.result(body, allow_net=["pip"])] == [False, True]


async def test_children_inherit_only_the_image_of_a_script_header(rig):
    images = [blixard.Image(packages=("rich",), if_missing=if_missing) for if_missing in (True, False)]
    for image in images:
        await rig.result(lambda: echo.submit(1), image=image)
    assert [child.spec.image for child in await rig.named()] == [images[0], None]


async def test_a_parent_at_minimal_isolation_grants_any_path_and_host_but_no_key(rig):
    def body():
        granted = echo.options(allow_write=["/anywhere"], allow_net=["b.org:443"])
        return granted.submit(1), error_in(lambda: echo.options(allow_net=["shop.key"]).submit(2))[0]

    assert await rig.result(body, isolation="minimal") == [1, "Forbidden"]


@pytest.mark.parametrize("stronger", [{"isolation": "maximum"}, {"vm_mode": "service"}])
async def test_a_child_gets_the_stronger_isolation_of_its_workflow_and_cannot_weaken_it(rig, stronger):
    job = await rig.run(
        lambda: [echo.submit(1), error_in(echo.options(isolation="standard").call(2).submit)[0]], **stronger
    )
    assert value_of(job) == [1, "Forbidden"]
    assert (await rig.named())[0].spec.requirements == job.spec.requirements


async def test_relative_grants_are_resolved_as_the_submitter_resolved_them(rig, tmp_path, monkeypatch):
    job_id = await rig.start(
        lambda: echo.options(allow_read=["data", "~/notes"], allow_write=["../up:/up"]).submit(1),
        allow_read=["data", "~/notes"],
        allow_write=["../up:/up"],
    )
    (tmp_path / "work").mkdir()
    monkeypatch.setenv("HOME", "/home/job")
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path / "work")
        job = await rig.finish(job_id)
    assert value_of(job) == 1
    assert (await rig.named())[0].spec.grants == job.spec.grants


async def test_what_a_workflow_cannot_do_is_refused_with_field_and_hint(rig, tmp_path, monkeypatch):
    (tmp_path / "outside_the_bundle.py").write_text("def work():\n    pass\n")

    def submit_from_elsewhere():
        with monkeypatch.context() as patch:
            patch.syspath_prepend(tmp_path)
            app.job(importlib.import_module("outside_the_bundle").work).submit()

    def body():
        step, child = blixard.current_job().step, echo.submit(1)
        refused = [
            ("input", lambda: echo.options(input={"a": b""}).submit(1)),
            ("unique_key", lambda: echo.options(unique_key="a").submit(1)),
            ("encoding", lambda: echo.submit(echo.options(encoding="pickle").handle(child.id))),
            ("max_in_flight", lambda: echo.map([1], max_in_flight=1)),
            ("timeout", lambda: child.result(timeout=1)),
            ("timeout", lambda: echo.map([1], timeout=1)),
            ("timeout", lambda: blixard.gather(child, timeout=1)),
            ("stream", lambda: next(child.stream())),
            ("step", lambda: step("a", echo.submit, 1)),
            ("step", lambda: step("b", child.result)),
            ("arguments", lambda: echo.submit("x" * 1_100_000)),
            ("function", submit_from_elsewhere),
            ("route", app.client.jobs),
            ("route", child.why),
            ("route", lambda: app.client.get_blob("0" * 64)),
            ("route", lambda: app.schedule("other", echo, 60, args=[1])),
        ]
        for field, work in refused:
            _, found, hint = error_in(work)
            assert (found, bool(hint)) == (field, True)

    assert await rig.result(body) is None
    assert calls == [1]
    del sys.modules["outside_the_bundle"]


async def test_only_python_can_be_a_workflow(plane):
    for payload in (CommandPayload(argv=("true",)), WasmPayload(module="0" * 64)):
        with pytest.raises(InvalidRequest) as caught:
            await submit(plane, spec=make_spec(payload=payload, workflow=True))
        assert caught.value.field == "workflow"


async def test_the_number_of_children_is_limited(rig, monkeypatch):
    assert (await rig.run(lambda: echo.submit_batch(range(MAX_WORKFLOW_CHILDREN + 1)))).error.type == "LimitExceeded"
    monkeypatch.setattr(workflows, "MAX_WORKFLOW_CHILDREN", 3)

    def body():
        return list(echo.map([1, 2])), echo.submit(3).result(), error_in(echo.call(4).submit)[0]

    assert await rig.result(body) == [[1, 2], 3, "LimitExceeded"]


async def test_the_depth_of_nesting_is_limited(rig):
    bodies["deeper"] = lambda: flow.submit("deeper")
    assert "MAX_WORKFLOW_DEPTH" in (await rig.run(bodies["deeper"])).error.message
    assert len(await rig.named("flow")) == MAX_WORKFLOW_DEPTH


class Forger:
    """A running job that makes job calls without the SDK."""

    def __init__(self, worker, ref):
        self.worker = worker
        self.ref = ref

    @classmethod
    async def start(cls, worker, *, workflow=True):
        (job_id,) = await submit(worker.plane, spec=make_spec(requirements=JobRequirements(), workflow=workflow))
        return cls(worker, next(job.ref for job in await worker.claim(want=10) if job.ref.job_id == job_id))

    async def call(self, kind, payload):
        request = JobCallRequest(ref=self.ref, number=1, kind=kind, payload=msgspec.Raw(msgspec.json.encode(payload)))
        return msgspec.json.decode(
            (await self.worker.plane.workers.call(NAMESPACE, self.worker.session, request)).payload
        )

    async def submit(self, spec=CHILD, page=None, **job):
        await self.call(WorkflowCall.SUBMIT, ChildSubmission([ChildCalls(spec, [NewJob(**{"id": "key"} | job)])], page))

    async def children(self):
        return [child[0] for child in (await self.call(WorkflowCall.BEGIN, 0))["children"]]


async def test_a_job_without_the_option_cannot_make_the_calls(worker):
    forger = await Forger.start(worker, workflow=False)
    for kind in WorkflowCall:
        with pytest.raises(Forbidden, match="not a workflow"):
            await forger.call(kind, 0)


async def test_forged_calls_reach_no_job_or_map_of_others(plane, worker):
    other = await Forger.start(worker)
    await other.submit()
    await other.submit(page=MapPage("key", 1, 0))
    batch = await plane.batches.open_batch(NAMESPACE, OpenBatchRequest(name="map", identity="0" * 64, total=0))
    forger = await Forger.start(worker)
    await forger.submit()
    assert not set(await forger.children()) & set(await other.children())
    for foreign in (*await other.children(), other.ref.job_id, forger.ref.job_id, batch.id, "unknown"):
        routes = ("job", "cancel", "signal", "batch", "cancel_batch")
        for kind, payload in (
            (WorkflowCall.RESULTS, [foreign]),
            (WorkflowCall.READ, [foreign, 0]),
            (WorkflowCall.SUSPEND, Suspension([foreign])),
            *((WorkflowCall.REQUEST, ChildRoute(route, foreign, NULL)) for route in routes),
        ):
            with pytest.raises(Forbidden):
                await forger.call(kind, payload)
        with pytest.raises(Forbidden):
            await forger.submit(id="dependent", after=(Dependency(job=foreign),))
    with pytest.raises(Forbidden):
        await forger.call(WorkflowCall.REQUEST, ChildRoute("recipe", (await forger.children())[0], NULL))


@pytest.mark.parametrize("value", [b'"\xff"', b"[" * 400_000 + b"]" * 400_000], ids=["bytes", "nested"])
async def test_unreadable_journal_entry(worker, value):
    forger = await Forger.start(worker)
    with pytest.raises(InvalidRequest):
        await forger.call(WorkflowCall.RECORD, [0, [["command", "key", msgspec.Raw(value)]]])


async def test_forged_submissions_are_refused(plane, worker):
    forger, digest = await Forger.start(worker), await plane.blobs.put(b"[[],{}]")
    for changes in (
        {"payload": CommandPayload(argv=("true",))},
        {"payload": FunctionPayload(function="jobs:child", bundle=digest)},
        {"requirements": JobRequirements(isolation=Isolation.MINIMAL)},
        {"grants": Grants(here="/home")},
        {"stdin": True},
        {"tags": (TURN_TAG,)},
    ):
        with pytest.raises((Forbidden, InvalidRequest)):
            await forger.submit(msgspec.structs.replace(CHILD, **changes))
    for job in (
        {"arguments_blob": digest},
        {"inputs": (InputFile(path="a", digest=digest),)},
        {"unique": Unique(key="a")},
        {"page": MapPage("key", 1, 1)},
        {"page": MapPage("key", 1, -1)},
        {"page": MapPage("key", 0, 0)},
    ):
        with pytest.raises((Forbidden, InvalidRequest)):
            await forger.submit(**job)
    for kind in WorkflowCall:
        with pytest.raises(InvalidRequest):
            await forger.call(kind, {"wrong": 1})
    with pytest.raises(LimitExceeded):
        await forger.call(WorkflowCall.SUBMIT, ChildSubmission([]))
    assert await forger.children() == []


async def test_a_workflow_cannot_be_suspended_without_something_that_will_end(plane, worker):
    forger = await Forger.start(worker)
    await forger.submit(page=MapPage("key", 2, 0))
    with pytest.raises(InvalidRequest, match="only partially submitted"):
        await forger.call(WorkflowCall.SUSPEND, Suspension(await forger.children()))
    await worker.finish(forger.ref, Outcome(kind=OutcomeKind.SUSPENDED))
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.FAILED: 1, JobState.CANCELLED: 1}


@pytest.mark.parametrize("end", ["released", "cancelled"])
async def test_an_attempt_that_ends_during_its_call_changes_nothing(plane, worker, monkeypatch, end):
    forger = await Forger.start(worker)
    await forger.submit()
    await worker.finish(await worker.claim_one(), failed())
    await worker.finish(forger.ref, failed())
    await plane.commands.retry_job(NAMESPACE, forger.ref.job_id)
    forger.ref = await worker.claim_one()
    (child,) = await forger.children()
    if end == "cancelled":
        await plane.commands.cancel_job(NAMESPACE, forger.ref.job_id)
    else:
        await worker.finish(forger.ref, Outcome(kind=OutcomeKind.RELEASED))
        with pytest.raises(LeaseLost):
            await forger.children()

    async def was_still_held(*_):
        return True

    monkeypatch.setattr(plane.workers._leases, "is_held", was_still_held)
    for work in (
        forger.submit,
        lambda: forger.submit(id="new"),
        lambda: forger.call(WorkflowCall.SUSPEND, Suspension([child])),
    ):
        with pytest.raises((LeaseLost, Conflict)):
            await work()
    assert await forger.children() == [child]
    assert (await plane.queries.find_by_id(NAMESPACE, child)).state is JobState.FAILED


@cluster_in_release
async def test_an_earlier_attempt_on_the_same_worker_cannot_write_the_journal(plane, worker, monkeypatch):
    stale = await Forger.start(worker)
    await worker.finish(stale.ref, Outcome(kind=OutcomeKind.RELEASED))
    current = Forger(worker, await worker.claim_one())
    monkeypatch.setattr(plane.workers._leases, "is_held", AsyncMock(return_value=True))
    with pytest.raises(LeaseLost):
        await stale.call(WorkflowCall.RECORD, (0, [JournalEntry(EntryKind.COMMAND, "key", NULL)]))
    assert (await current.call(WorkflowCall.JOURNAL, 0))["entries"] == []


@cluster_in_release
async def test_a_workflow_that_is_removed_during_its_call_loses_its_lease(plane, worker, monkeypatch):
    forger = await Forger.start(worker)
    await worker.finish(forger.ref)
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[forger.ref.job_id]))
    monkeypatch.setattr(plane.workers._leases, "is_held", AsyncMock(return_value=True))
    with pytest.raises(LeaseLost, match="no longer exists"):
        await forger.children()


@cluster_in_release
async def test_a_dry_run_stores_no_child(worker):
    forger = await Forger.start(worker)
    await forger.call(WorkflowCall.SUBMIT, ChildSubmission([ChildCalls(CHILD, [NewJob(id="key")])], dry_run=True))
    assert await forger.children() == []


@cluster_in_release
async def test_results_refuses_the_id_of_a_map(worker):
    forger = await Forger.start(worker)
    await forger.submit(page=MapPage("key", 1, 0))
    with pytest.raises(InvalidRequest, match="is not a job"):
        await forger.call(WorkflowCall.RESULTS, await forger.children())


@cluster_in_release
async def test_the_journal_accepts_a_repeated_call_but_no_gap(worker):
    forger = await Forger.start(worker)
    entries = [JournalEntry(EntryKind.COMMAND, "key", NULL)]
    for _ in range(2):
        await forger.call(WorkflowCall.RECORD, (0, entries))
    with pytest.raises(InvalidRequest, match="has 1 entries, not 2"):
        await forger.call(WorkflowCall.RECORD, (2, entries))
    assert (await forger.call(WorkflowCall.JOURNAL, 0))["length"] == 1


@cluster_in_release
async def test_inconsistent_calls_are_refused(worker):
    forger = await Forger.start(worker)
    await forger.submit()
    (child,) = await forger.children()
    with pytest.raises(BlobNotFound):
        await forger.call(WorkflowCall.READ, [child, 0])
    with pytest.raises(InvalidRequest, match="timer is out of range"):
        await forger.call(WorkflowCall.SUSPEND, Suspension(wake_at=0))
    await forger.submit(page=MapPage("map", 2, 0))
    with pytest.raises(InvalidRequest, match="has 2 jobs, not 3"):
        await forger.submit(page=MapPage("map", 3, 1))


@cluster_in_release
async def test_a_workflow_cannot_adopt_a_job_that_has_its_childs_id(plane, worker):
    forger = await Forger.start(worker)
    await forger.submit()
    await plane.database.write(Statement("disown", "DELETE FROM children"), {})
    with pytest.raises(Forbidden, match="outside this workflow"):
        await forger.submit()


@pytest.mark.parametrize(
    ("kind", "report"),
    [("step_done", {"started_at": 1, "value": 1}), ("step_failed", {"digest": "d", "error": "e"})],
)
@cluster_in_release
async def test_an_earlier_attempt_on_the_same_worker_cannot_record_a_step(plane, worker, monkeypatch, kind, report):
    stale = await Forger.start(worker)
    await worker.finish(stale.ref, Outcome(kind=OutcomeKind.RELEASED))
    await worker.claim_one()
    monkeypatch.setattr(plane.workers._leases, "is_held", AsyncMock(return_value=True))
    with pytest.raises(LeaseLost, match="not held"):
        await stale.call(kind, {"position": 0, "name": "a", **report})


@cluster_in_release
async def test_the_state_of_another_job_is_forbidden(rig):
    other = await rig.run(int)
    error = await rig.result(lambda: error_in(app.handle(other.id).state))
    assert error[0] == "Forbidden"
