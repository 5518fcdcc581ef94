"""What people see of a workflow or a pipeline: its tree, listings, and why it waits."""

import msgspec
import pytest

import blixard
from blixard.cli.views.tree_view import describe_tree
from blixard.core.services.jobs import tree as tree_service
from blixard.domain.dependency import Dependency
from blixard.domain.job import NewJob
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest, JobNotFound
from blixard.protocol.jobs import JobFilter, OpenBatchRequest, SubmitRequest
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows import jobs
from tests.conformance.services.workflows.jobs import append, echo, flow, listen


def pipeline():
    return blixard.chain(echo.call("a"), blixard.group(append.call(suffix) for suffix in "12"), echo.call()).submit()


def in_order(tree):
    return sorted(tree.nodes, key=lambda node: node.position)


async def tree_of(rig, job_id):
    return await rig.plane.queries.tree(NAMESPACE, job_id)


async def submit(rig, name, *after, count=1, **request):
    new = [NewJob(after=tuple(Dependency(job=job) for job in after))] * count
    spec = JobSpec(name=name, payload=CommandPayload(argv=("true",)))
    return (await rig.plane.submissions.submit(NAMESPACE, SubmitRequest(spec=spec, jobs=new, **request))).ids


async def test_the_tree_has_children_edges_and_the_failure_first(rig):
    jobs.broken.add("a2")
    job = await rig.run(pipeline)

    tree = await tree_of(rig, job.id)

    first, good, bad, last = in_order(tree)
    assert tree.nodes[0] == bad
    assert (bad.failure.job, bad.failure.type, bad.failure.message) == (bad.id, "ValueError", "a2 is broken")
    assert [(node.call, node.state, node.level) for node in (first, good, bad, last)] == [
        ('echo("a")', "completed", 0),
        ('append(result of echo, "1")', "completed", 1),
        ('append(result of echo, "2")', "failed", 1),
        ("echo([result of append, result of append])", "cancelled", 2),
    ]
    assert (good.after, last.after) == ([first.id], [good.id, bad.id])
    assert [line.split("  completed")[0].split("  failed")[0].rstrip() for line in describe_tree(tree)[1:6]] == [
        "children",
        '  ├── echo("a")',
        '  ├─┬ append(result of echo, "1")',
        '  │ └ append(result of echo, "2")',
        "  │     ValueError: a2 is broken",
    ]
    sibling = await tree_of(rig, good.id)
    assert (sibling.parent, sibling.current, in_order(sibling)) == (job.id, good.id, in_order(tree))


async def test_results_are_named_in_keywords_dictionaries_and_for_maps(rig):
    await rig.run(lambda: append.submit({"n": 1.5, "first": echo.submit(1)}, suffix=echo.submit_batch([1, 2])))

    (view,) = (await rig.plane.queries.jobs(NAMESPACE, JobFilter(name="flow.append"))).jobs

    assert view.call == 'append({"n":1.5,"first":null}, suffix=[null,null])'
    assert view.display_call == 'append({"n": 1.5, "first": result of echo}, suffix=results of echo)'


async def test_maps_and_many_siblings_of_one_name_are_one_node(rig):
    def body():
        blixard.gather(*[append.submit(index, "x") for index in range(11)], return_exceptions=True)
        list(echo.map(range(5), return_exceptions=True))

    jobs.broken.update({"3x", "7x", 2})
    group, mapped = in_order(await tree_of(rig, (await rig.run(body)).id))

    assert (group.kind, group.describe_counts(), group.failure.message) == (
        "group",
        "2 failed, 9 completed",
        "3x is broken",
    )
    assert (mapped.kind, mapped.describe_counts()) == ("map", "1 failed, 4 completed")
    assert mapped.failure.job == f"{mapped.id}.00000002"


async def test_a_call_after_a_wait_follows_what_was_awaited(rig, clock):
    job_id = await rig.start(lambda: flow.submit("inner", echo.submit(1).result()))
    jobs.bodies["inner"] = lambda value: value
    while await rig.step():
        clock.advance(1)

    first, second = in_order(await tree_of(rig, job_id))

    assert (second.kind, second.after, second.follows, second.level) == ("workflow", [], [first.id], 1)
    assert (await rig.plane.queries.job(NAMESPACE, job_id)).duration == 4


async def test_a_failure_that_new_code_no_longer_calls_is_ignored(rig):
    jobs.broken.add(1)
    job = await rig.run(lambda: echo.submit(1))
    jobs.bodies["main"] = lambda: echo.submit(2)
    await rig.retry(job.id, new_code=True)

    nodes = in_order(await tree_of(rig, job.id))

    assert [(node.state, node.is_ignored) for node in nodes] == [("failed", True), ("completed", False)]


async def test_a_large_tree_keeps_its_failures(rig, monkeypatch):
    monkeypatch.setattr(tree_service, "MAX_TREE_NODES", 3)
    jobs.broken.add(7)
    job = await rig.run(lambda: [echo.submit(index) for index in range(8)])

    tree = await tree_of(rig, job.id)

    assert ([node.call for node in tree.nodes], tree.omitted) == (["echo(7)", "echo(0)", "echo(1)"], 5)


async def test_every_job_of_a_top_level_pipeline_has_the_whole_graph(rig):
    (first,) = await submit(rig, "extract")
    batch = await rig.plane.batches.open_batch(NAMESPACE, OpenBatchRequest(name="part", identity="0" * 64, total=3))
    parts = await submit(rig, "part", first, count=3, batch=batch.id, first_index=0)
    (last,) = await submit(rig, "load", batch.id)

    for job_id, node_id in ((first, first), (parts[2], batch.id), (last, last)):
        tree = await tree_of(rig, job_id)
        assert tree.current == node_id
        assert [(node.id, node.after) for node in in_order(tree)] == [
            (first, []),
            (batch.id, [first]),
            (last, [batch.id]),
        ]
    assert (await tree_of(rig, (await submit(rig, "alone"))[0])).nodes == []


async def test_groups_that_depend_on_each_other_still_get_levels(rig):
    previous = []
    for name in ("ping", "pong") * 11:
        previous = await submit(rig, name, *previous)

    tree = await tree_of(rig, previous[0])

    assert [(node.name, node.level, len(node.after)) for node in in_order(tree)] == [("ping", 0, 1), ("pong", 1, 1)]


async def test_a_waiting_workflow_counts_its_children_and_passes_on_their_reasons(rig):
    jobs.bodies["inner"] = lambda: [echo.options(queue="held").submit(2), listen.submit()]
    job_id = await rig.start(lambda: [echo.submit(1), flow.submit("inner")])
    for _ in range(3):  # both workflows and the first child
        await rig.step()
    await rig.plane.limits.pause(NAMESPACE, "held")
    job = await rig.finish(job_id)
    queries = rig.plane.queries

    why = await queries.why(NAMESPACE, job.id)

    assert why.summary == "it waits for 1 of 2 jobs"
    assert {"waits_for_children", "paused", "waits_for_signal"} <= {reason.code for reason in why.reasons}
    assert why.reasons[1].text.startswith(f"job {(await rig.named())[1].id} (flow.echo): ")
    listed = (await queries.jobs(NAMESPACE, JobFilter(workflows=True))).jobs
    assert [view.waits_for.describe() for view in listed] == ["waits for 2 of 2 jobs", "waits for 1 of 2 jobs"]
    assert (await queries.job(NAMESPACE, job.id)).waits_for == listed[1].waits_for


async def test_a_workflow_that_waits_for_a_signal_does_not_blame_its_children(rig):
    job = await rig.run(lambda: (listen.submit(), blixard.current_job().wait_for("go")))

    assert [reason.code for reason in (await rig.plane.queries.why(NAMESPACE, job.id)).reasons] == ["waits_for_signal"]
    assert (await rig.plane.queries.job(NAMESPACE, job.id)).waits_for is None


async def test_children_are_listed_in_pages_and_filtered(rig):
    jobs.broken.add("a2")
    job = await rig.run(pipeline)
    await rig.run(pipeline)
    ids = [node.id for node in reversed(in_order(await tree_of(rig, job.id)))]

    async def listed(limit=100, cursor=None, **filters):
        where = msgspec.structs.replace(JobFilter(parent=job.id), **filters)
        page = await rig.plane.queries.jobs(NAMESPACE, where, limit=limit, cursor=cursor)
        return [view.id for view in page.jobs], page.cursor

    first, cursor = await listed(3)
    assert first + (await listed(3, cursor))[0] == ids
    assert (await listed(name="flow.append"))[0] == ids[1:3]
    assert (await listed(states=(JobState.FAILED,)))[0] == ids[1:2]
    assert (await listed(workflows=True))[0] == []
    with pytest.raises(InvalidRequest, match="parent cannot be combined with error"):
        await listed(error="ValueError")
    with pytest.raises(JobNotFound):
        await listed(parent="nobody")
