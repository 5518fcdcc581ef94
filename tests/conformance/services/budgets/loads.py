"""Heavy inputs. A load prepares a store for the size ``n``, and returns the call to measure, not yet awaited."""

import datetime as dt

import msgspec

from blixard.domain.job_io.stream import ChangeKind, StreamChange, StreamValue
from blixard.domain.job_limits import Limit, Share
from blixard.domain.lease import StartedAttempt
from blixard.domain.requirements import JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.protocol.events import EventFilter
from blixard.protocol.workers import StreamBatch
from tests.conformance.services.budgets.rig import BY_NAME, convert
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec

YEAR = 365 * 86400


def after(*parents):
    return {"after": [{"job": parent} for parent in parents]}


def taking(*parents):
    results = [{"job": parent, "path": [0, index]} for index, parent in enumerate(parents)]
    return {**after(*parents), "results": results, "arguments": [[None] * len(parents), {}]}


def chain(n):
    return [{"id": "j0"}, *({"id": f"j{i}", **after(f"j{i - 1}")} for i in range(1, n))]


# States of the store. One that returns path parameters is about that job or batch.


async def pending(rig, n):
    await rig.submit([{}] * n)


async def delayed(rig, n):
    await rig.submit([{"delay": 1}] * n)
    rig.clock.advance(2)


async def overdue(rig, n):
    await rig.submit([{}] * n, expires=1)
    rig.clock.advance(2)


async def failures(rig, n):
    await pending(rig, n)
    await rig.run_all(failed(retryable=False))
    await rig.plane.maintenance.update_history()


async def past_retention(rig, n):
    await finished_map(rig, n)
    rig.clock.advance(YEAR)


async def queues(rig, n):
    await rig.call("submit_graph", {"requests": [rig.request([{}], queue=f"q{i}") for i in range(n)]})


async def shares(rig, n):
    await rig.submit([{}] * n, share=Share("tenant"))


async def limit_keys(rig, n):
    await rig.call("set_limit", {"concurrency": 1}, limit="api")
    await rig.call("submit_graph", {"requests": [rig.request([{}], limits=(Limit("api", f"k{i}"),)) for i in range(n)]})


async def limit_in_use(rig, n):
    await limit_keys(rig, n)
    return {"limit": "api"}


async def share_keys(rig, n):
    await rig.call("submit_graph", {"requests": [rig.request([{}], share=Share(f"k{i}")) for i in range(n)]})


async def one_limit_key(rig, n):
    await rig.call("set_limit", {"concurrency": n}, limit="api")
    await rig.submit([{}] * n, limits=(Limit("api"),))
    return {"limit": "api"}


async def large_specs(rig, n):
    for i in range(n):
        await rig.submit([{"arguments": [[], {}]}], name=f"f{i}", environment={"TEXT": rig.text})


async def workers(rig, n):
    for i in range(n):
        await ScriptedWorker(rig.plane, f"session_{i}").register()


async def maps(rig, n):
    for i in range(n):
        await rig.open_map(1, f"{i:04}" * 16)


async def pending_map(rig, n):
    return {"batch_id": await rig.submit_map(n)}


async def finished_map(rig, n):
    batch = await pending_map(rig, n)
    await rig.run_all()
    return batch


async def takers_of_a_job(rig, n):
    (parent,) = await rig.submit([{}])
    await rig.run_all()
    await rig.submit([taking(parent)] * n)


async def takers_of_a_map(rig, n):
    await rig.submit([taking(await rig.submit_map(3))] * n)
    await rig.run_all()


async def many_parents(rig, n):
    (job_id,) = await rig.submit([taking(*await rig.submit([{}] * n))])
    return {"job_id": job_id}


async def many_dependents(rig, n):
    (job_id,) = await rig.submit([{}])
    await rig.submit([after(job_id)] * n)
    return {"job_id": job_id}


async def many_children(rig, n, **options):
    ref = await rig.start_job(**options)
    for i in range(n):
        await rig.call_as_job(ref, "submit", {"function": "jobs:child", "arguments": [[rig.text], {}], "key": f"k{i}"})
    return {"job_id": ref.job_id}


async def cancelled_children(rig, n, **options):
    job = await many_children(rig, n, **options)
    await rig.call("cancel", **job)
    await rig.plane.workers.close(NAMESPACE, rig.worker.session)
    return job


async def cancelled_workflow(rig, n):
    return await cancelled_children(rig, n, workflow=True)


async def many_attempts(rig, n):
    (job_id,) = await rig.submit([{}], retry=RetryPolicy(retries=n, delay=0, jitter=0))
    for _ in range(n):
        await rig.finish([await rig.worker.claim_one()], failed())
    return {"job_id": job_id}


async def many_steps(rig, n):
    ref = await rig.start_job()
    for i in range(n):
        await rig.call_as_job(ref, "step_done", {"position": i, "name": f"s{i}", "started_at": 1, "value": rig.text})
    return {"job_id": ref.job_id}


async def many_values(rig, n):
    ref = await rig.start_job()
    for i in range(n):
        await rig.call_as_job(ref, "yield", {"position": i, "value": rig.text})
    return {"job_id": ref.job_id}


async def many_published_values(rig, n):
    ref = await rig.start_job()
    for i in range(n):
        await rig.call_as_job(ref, "publish", {"key": str(i), "value": rig.text, "number": i, "mark": "[]"})
    return {"job_id": ref.job_id}


async def long_chain(rig, n):
    await rig.submit(chain(n))
    return {"job_id": "j0"}


async def cancelled_chain(rig, n):
    job = await long_chain(rig, n)
    await rig.call("cancel", **job)
    await rig.plane.maintenance.run_once()
    return job


async def long_sequence(rig, n):
    ids = await rig.submit([{"sequence": "k"}] * n)
    return {"job_id": ids[-1]}


async def many_sequences(rig, n):
    await rig.submit([{"sequence": f"k{i // 2}"} for i in range(2 * n)])


async def cancelled_sequence(rig, n):
    await long_sequence(rig, n)
    await rig.call("bulk", {"action": "cancel", "everything": True})


async def paused_function(rig, n):
    await pending(rig, n)
    await rig.call("pause_function", {"name": "noop"})


async def full_namespace(rig, n):
    await rig.call("add_namespace", name="team")
    rig.namespace = "team"
    await rig.submit([{}] * n, requirements=JobRequirements())
    return {"name": "team"}


def examples(operation, parameter):
    """Return the state in which an operation has been called with its example under ``n`` names."""

    async def prepare(rig, n):
        for i in range(n):
            await rig.call(operation, BY_NAME[operation].example, **{parameter: f"n{i}"})

    prepare.__name__ = "examples"
    return prepare


async def due_schedules(rig, n):
    await examples("put_schedule", "schedule")(rig, n)
    rig.clock.advance(86400)


# Calls


def on(state, body=None, **query):
    """Return the load that calls the entry's operation on a state of the store."""

    async def load(rig, n, operation):
        return rig.call(operation, body, query, **(await state(rig, n) or {}))

    load.__name__ = state.__name__
    return load


def claim(state):
    async def load(rig, n, _):
        await state(rig, n)
        return rig.worker.sync(want=1000)

    load.__name__ = state.__name__
    return load


def maintain(state):
    async def load(rig, n, _):
        await state(rig, n)
        return rig.plane.maintenance.run_once()

    load.__name__ = state.__name__
    return load


def held_keys(policy):
    async def load(rig, n, _):
        jobs = [{"unique": {"key": f"k{i}", "policy": policy, "scope": "pending"}} for i in range(n)]
        await rig.submit(jobs)
        return rig.submit(jobs)

    load.__name__ = f"unique_{policy}"
    return load


def itself(state):
    """Return the load that measures how a state is built."""

    async def load(rig, n, _):
        return state(rig, n)

    load.__name__ = state.__name__
    return load


async def repeated_submission(rig, n, _):
    jobs = [{"id": f"j{i}"} for i in range(n)]
    await rig.submit(jobs)
    return rig.submit(jobs)


async def strict_limit(rig, n, _):
    await rig.call("set_limit", {"concurrency": 1, "when_over": "drop_newest"}, limit="api")
    requests = [rig.request([{}] * 2, limits=(Limit("api", f"k{i}"),)) for i in range(n)]
    return rig.call("submit_graph", {"requests": requests})


async def finished_ids(rig, n, operation):
    ids = await rig.submit([{}] * n)
    await rig.run_all()
    return rig.call(operation, {"ids": ids})


async def family_ids(rig, n, operation):
    job = await cancelled_children(rig, n)
    return rig.call(operation, {"ids": [job["job_id"]], "children": True})


async def resumed_map(rig, n, _):
    await rig.call("cancel_batch", **await pending_map(rig, n))
    return rig.open_map(n, rerun=True)


async def starts(rig, n, _):
    await pending(rig, n)
    refs = await rig.claim_all()
    return rig.worker.sync(started=[StartedAttempt(ref, 1) for ref in refs], holding=refs)


async def abandoned_leases(rig, n, _):
    await pending(rig, n)
    await rig.claim_all()
    return rig.worker.sync(holding=[], seen=rig.worker.number)


def report(state, outcome=None):
    async def load(rig, n, _):
        await state(rig, n)
        return rig.finish(await rig.claim_all(), outcome)

    load.__name__ = f"report_{state.__name__}"
    return load


async def held_leases(rig, n, _):
    await pending(rig, n)
    await rig.claim_all()
    return rig.plane.workers.close(NAMESPACE, rig.worker.session)


async def output_of_many(rig, n, operation):
    await pending(rig, n)
    batches = [{"ref": ref, "offset": 0, "records": [[1, "stdout", b"line"]]} for ref in await rig.claim_all()]
    return rig.plane.workers.append_logs(NAMESPACE, rig.worker.session, convert(batches, BY_NAME[operation].request))


async def values_of_many(rig, n, operation):
    await pending(rig, n)
    change = StreamChange(ChangeKind.VALUES, "step 0", None, [StreamValue(msgspec.Raw(b"1"))])
    return rig.plane.streams.change(
        rig.worker.session, [StreamBatch(ref, 1, [change]) for ref in await rig.claim_all()]
    )


async def many_files(rig, n, operation):
    digest = await rig.plane.blobs.put(b"hello")
    files = [{"name": f"f{i}", "size": 5, "digest": digest, "content_type": "text/plain"} for i in range(n)]
    left = convert({"ref": await rig.start_job(), "artifacts": files}, BY_NAME[operation].request)
    return rig.plane.artifacts.add(NAMESPACE, rig.worker.session, left.ref, left.artifacts)


async def many_digests(rig, n, operation):
    rig.namespace = (await rig.call("add_namespace", name="team")).name
    return rig.call(operation, {"digests": [f"{i:064}" for i in range(n)]})


async def many_signals(rig, n, operation):
    (job_id,) = await rig.submit([{}])
    for i in range(n):
        await rig.call(operation, {"name": "go", "value": rig.text, "key": f"k{i}"}, job_id=job_id)
    return rig.call(operation, {"name": "go", "value": rig.text, "key": "last"}, job_id=job_id)


async def many_events(rig, n, _):
    await pending(rig, n)
    return rig.plane.events.get_page(NAMESPACE, EventFilter(), 0)


async def redeployment(rig, n, operation):
    request = {"functions": [{"spec": make_spec(f"shop.f{i}"), "parameters": []} for i in range(n)]}
    await rig.call(operation, request, app="shop")
    return rig.call(operation, request, app="shop")


async def many_ticks(rig, n, operation):
    await rig.call("put_schedule", BY_NAME["put_schedule"].example, schedule="daily")
    until = dt.datetime.fromtimestamp(rig.clock.now() / 1e6, dt.UTC)
    return rig.call(operation, {"since": until - dt.timedelta(days=n), "until": until}, schedule="daily")
