"""The option ``sequence`` in the SDK. The server's rules are in ``conformance/services/test_sequences.py``."""

import asyncio

import pytest

import blixard
from blixard.cli.bulk import BulkOptions, select_jobs
from blixard.client import submission
from blixard.domain.job import NewJob
from blixard.errors import IdTaken, InvalidRequest
from blixard.sdk.replay import children
from blixard.testing import fake_job, inline, submitted

app = blixard.App("ledger")
ran = []


@app.job(sequence="a")
def slow(number):
    ran.append(number)


@app.job(sequence="a", queue="other", priority=-1)
def other(number):
    ran.append(number)


@app.job
def plain(number):
    ran.append(number)


def alternate():
    return [(slow, other)[number % 2].call(number) for number in range(6)]


@app.job(workflow=True)
def grouped():
    for handle in blixard.group(alternate()).submit():
        handle.result()


@app.job(workflow=True)
async def gathered():
    handles = await asyncio.gather(*((slow, other)[number % 2].submit_async(number) for number in range(6)))
    await handles[-1].result_async()


@app.job(workflow=True)
def mapped():
    list(slow.map(range(6)))


@app.job(workflow=True)
def submit_keys(keys):
    return [plain.options(sequence=key).submit(1).id for key in keys]


@app.job(sequence="a")
def parent():
    job = blixard.current_job()
    job.submit(plain, 1)
    job.child("next", slow, 2)


@pytest.fixture(autouse=True)
def _forget_runs():
    ran.clear()


def test_transaction_keeps_the_order():
    with inline(app):
        with app.transaction():
            handles = [call.submit() for call in alternate()]
        handles[-1].result()
    assert ran == list(range(6))


@pytest.mark.parametrize("workflow", [grouped, gathered, mapped], ids=lambda workflow: workflow.__name__)
def test_workflow_keeps_the_order(workflow, monkeypatch):
    monkeypatch.setattr(children, "MAX_BATCH_JOBS", 2)
    with inline(app, replay=workflow is not gathered):
        workflow.submit().result()
    assert ran == list(range(6))


def test_jobs_share_a_part_where_the_order_allows(monkeypatch):
    monkeypatch.setattr(submission, "MAX_BATCH_JOBS", 3)
    calls = [("f", "a"), ("g", "a"), ("f", "b"), ("f", "a"), ("g", None), ("f", None), ("f", "a"), ("f", "a")]
    jobs = [(kind, NewJob(id=str(number), sequence=key)) for number, (kind, key) in enumerate(calls)]
    parts = [(kind, "".join(job.id for job in part)) for kind, part in submission.group_jobs(jobs)]
    assert parts == [("f", "02"), ("g", "14"), ("f", "356"), ("f", "7")]


def test_inline_waits_for_a_delayed_head():
    with inline(app):
        slow.options(delay=60).submit(0)
        second = other.submit(1)
        assert (second.state(), ran) == ("blocked", [])
        second.result()
    assert ran == [0, 1]


def test_retry_with_new_code_selects_in_order():
    selection = BulkOptions(states=["cancelled"], ended_since="2000-01-01T00:00:00Z", yes=True)
    with inline(app, advance_clock=False) as jobs:
        with app.transaction():
            handles = [slow.options(delay=60).submit(number) for number in range(3)]
        for handle in reversed(handles):
            handle.cancel()
            jobs.advance(1)
        selected = app.client.call(lambda client: select_jobs(client, selection, None))
    assert selected == [handle.id for handle in handles]


def test_map_pages_keep_the_order(monkeypatch):
    monkeypatch.setattr(submission, "MAX_BATCH_JOBS", 2)
    with inline(app):
        slow.options(delay=60).submit(-1)
        list(other.map(range(7)))
    assert ran == list(range(-1, 7))


def test_key_identifies_a_map():
    with submitted(app):
        ids = [plain.options(sequence=key).submit_batch([1], resume=True).id for key in (None, "a", "b", "a", None)]
    assert [ids.index(each) for each in ids] == [0, 1, 2, 1, 0]


def test_key_identifies_a_child_only_when_set(monkeypatch):
    calls, identify = [], children.batch_identity

    def record(kind, call, parts):
        calls.append(call)
        return identify(kind, call, parts)

    monkeypatch.setattr(children, "batch_identity", record)
    with inline(app):
        submit_keys.submit([None, "a"]).result()
    released = f'["{plain.template.get_function_name()}",[[],[]]'
    assert calls == [f"{released}]", f'{released},"a"]']


def test_child_has_only_its_own_key(capsys):
    with inline(app) as jobs:
        parent.submit().result()
    assert [job.options.sequence for job in jobs] == ["a", None, "a"]
    assert "ignored" not in capsys.readouterr().err


def test_child_cannot_have_the_key_of_its_workflow():
    with inline(app), pytest.raises(blixard.JobFailed, match="cannot join the sequence 'a'"):
        submit_keys.options(sequence="a").submit(["a"]).result()


def test_fake_job_records_the_keys():
    with fake_job() as job:
        parent()
    assert job.child_sequences == [None, "a"]


def test_deployed_call_sets_its_key():
    shop = blixard.App("shop")
    shop.job(name="post", sequence="a")(plain.__blixard_function__)
    with submitted(shop) as jobs:
        shop.deploy()
        post = shop.function("post")
        post.submit(1)
        named = post.options(id="once", sequence="b")
        assert named.submit(1).id == named.submit(1).id
        with pytest.raises(IdTaken):
            named.options(sequence="c").submit(1)
        with pytest.raises(InvalidRequest, match="invalid sequence"):
            post.options(sequence="").submit(1)
    assert [job.options.sequence for job in jobs][:2] == ["a", "b"]


@pytest.mark.parametrize("key", ["", " ", "a\nb", "k" * 256, 7.0])
def test_invalid_key(key):
    with pytest.raises(InvalidRequest) as caught:
        plain.options(sequence=key)
    assert caught.value.field == "sequence"


def test_sandbox_refuses_a_sequence():
    with submitted(app), pytest.raises(InvalidRequest, match="sequence"):
        app.sandbox(sequence="a")
