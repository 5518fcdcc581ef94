"""``job.emit`` and ``handle.stream`` in ``blixard.testing``."""

import asyncio
import dataclasses
import datetime as dt
import threading

import pytest

import blixard
from blixard.errors import InvalidRequest, LimitExceeded, ValueRefused
from blixard.testing import fake_job, inline

app = blixard.App("emitting")
TODAY = dt.date(2030, 1, 2)
SECRET = "sk-live-hunter2"


@dataclasses.dataclass
class Chunk:
    text: str


def emit(*values):
    for value in values:
        blixard.current_job().emit(value)


@app.job
def typed():
    emit(TODAY, Chunk("a"))


@app.job(encoding="json")
def plain():
    emit(TODAY)


@app.job(secrets=["TOKEN"])
def leak(parts, how):
    if how == "yield":
        return (part for part in parts)
    return emit(*parts) if how == "emit" else blixard.current_job().step("leak", emit, *parts)


@app.job(workflow=True)
async def chat(turns):
    job = blixard.current_job()

    async def hang():
        job.emit(f"slow {turns}")
        await asyncio.Event().wait()

    job.emit(turns)
    job.step("answer", emit, f"answer {turns}")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job.step_async("hang", hang), 0.01)
    job.sleep(60)
    job.emit("slept")
    if turns > 1:
        job.continue_as_new(turns - 1)


@app.job
async def in_a_task():
    async def other():
        emit("a")

    await asyncio.create_task(other())


@app.job
def validated(passes_in_replay):
    job = blixard.current_job()
    answers = iter(["Yes, delete it", "No, keep it"])

    def ask():
        job.step("model", emit, answer := next(answers))
        if "Yes" in answer and not (passes_in_replay and job.attempt > 1):
            raise ValueError("invalid answer")
        if "No" in answer:
            job.sleep(60)
        return answer

    return job.step_options(retries=1).step("ask", ask)


@app.job
def mixed():
    emit("a")
    yield "b"
    emit("c")


@pytest.fixture
def jobs():
    with inline(app):
        yield


@pytest.mark.usefixtures("jobs")
def test_values_use_the_encoding_of_the_job():
    handle = typed.submit()
    assert list(handle.stream(returns=dt.date | Chunk)) == [TODAY, Chunk("a")]
    assert list(app.handle(handle.id, encoding="json").stream()) == ["2030-01-02", {"text": "a"}]
    assert list(plain.submit().stream()) == ["2030-01-02"]
    with pytest.raises(ValueRefused, match="Chunk") as refusal:
        list(handle.stream())
    assert "returns=" in refusal.value.hint


@pytest.mark.usefixtures("jobs")
def test_yield_writes_to_the_same_stream():
    assert list(mixed.submit().stream()) == ["a", "b", "c"]


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize(("passes_in_replay", "answer"), [(False, "No, keep it"), (True, "Yes, delete it")])
def test_only_the_steps_inside_the_last_try_count(passes_in_replay, answer):
    handle = validated.submit(passes_in_replay)
    assert (handle.result(), list(handle.stream())) == (answer, [answer])


@pytest.mark.parametrize("replay", [False, True])
def test_a_workflow_keeps_its_values_through_waits_and_continuations(replay):
    with inline(app, replay=replay):
        values = list(chat.submit(2).stream())
    assert values == [2, "answer 2", "slow 2", "slept", 1, "answer 1", "slow 1", "slept"]


@pytest.mark.usefixtures("jobs")
def test_another_task_cannot_emit_outside_steps():
    with pytest.raises(blixard.JobFailed, match="only the job's own task may emit"):
        in_a_task.submit().result()


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize(
    ("parts", "how", "stored"),
    [
        (["key: ", {"token": SECRET}], "emit", ["key: "]),
        (["key: ", "sk-live-", "hunter2", "!"], "emit", ["key: "]),
        ([{"text": "sk-live-"}, {"text": "hunter2"}], "emit", []),
        (["key: ", *SECRET], "step", ["key: ", *"sk-"]),
        (["key: ", "sk-live-", "hunter2"], "yield", ["key: ", "sk-live-"]),
    ],
)
def test_a_secret_fails_the_attempt(parts, how, stored):
    app.client.secrets.set("TOKEN", SECRET)
    seen = []
    with pytest.raises(blixard.JobFailed, match="secrets are never stored"):
        seen.extend(leak.submit(parts, how).stream())
    assert seen == stored


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize("parts", [["sk-live-", "other"], ["ends with sk-live-"]])
def test_the_start_of_a_secret_is_only_delayed(parts):
    app.client.secrets.set("TOKEN", SECRET)
    assert list(leak.submit(parts, "emit").stream()) == parts


@pytest.mark.parametrize(
    ("value", "error"), [(object(), ValueRefused), ("x" * 65536, LimitExceeded)], ids=["object", "large"]
)
def test_invalid_values(value, error):
    with fake_job(), pytest.raises(error):
        emit(value)


def test_a_fake_job_records_the_values_that_hold():
    tries = iter([["It", "is"], ["It", "isn't"]])

    def answer():
        emit(*(words := next(tries)))
        if "is" in words:
            raise ConnectionError

    with fake_job() as job:
        emit("start")
        job.context.step_options(retries=1).step("answer", answer)
    assert job.emitted == ["start", "It", "isn't"]


def test_an_owner_accepts_values_from_any_thread_until_it_ends():
    with fake_job() as job:
        with job.context.stream_owner("node") as owner:
            thread = threading.Thread(target=owner.emit, args=["a"])
            thread.start()
            thread.join()
            emit("b")
        with pytest.raises(InvalidRequest, match="has ended"):
            owner.emit("c")
        with pytest.raises(InvalidRequest, match="name"):
            job.context.stream_owner("")
    assert job.emitted == ["a", "b"]
