"""The rules of ``BlixardDurability``, on the real queue in memory. A job's retry stands in for a crash."""

import asyncio
import copy
import datetime as dt
import gc
import re
import subprocess
import sys
from collections import Counter

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    BinaryContent,
    DeferredToolResults,
    FunctionToolResultEvent,
    ImageUrl,
    ModelResponse,
    PartDeltaEvent,
    RunContext,
    TextPart,
    ToolCallPart,
    ToolReturn,
    exceptions,
)
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks
from pydantic_ai.external_events import wait_for_external_event
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.instrumented import InstrumentationSettings
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import FunctionToolset

import blixard
from blixard import agents as requests
from blixard.agents import attempt
from blixard.domain.rules.limits import MAX_STEP_BYTES
from blixard.errors import InvalidRequest, JobFailed, StepChanged
from blixard.pydantic_ai import BlixardDurability, resolve_external_event
from blixard.testing import inline

app = blixard.App("agents")
bodies = []
calls = Counter()
tokens = []
askers = []


@app.job(retries=1)
async def ordinary():
    return await bodies[-1](blixard.current_job())


@app.job(retries=1, workflow=True)
async def workflow():
    return await bodies[-1](blixard.current_job())


@pytest.fixture(autouse=True)
def jobs():
    calls.clear()
    tokens.clear()
    askers.clear()
    with inline(app, replay=True, time_out_waits=True) as jobs:
        yield jobs


@pytest.fixture(params=[ordinary, workflow], ids=["job", "workflow"])
def function(request):
    return request.param


def submit(body, function=ordinary, **options):
    bodies.append(body)
    return function.options(**options).submit()


def answer(token, payload):
    resolve_external_event(token, payload, client=app.client)


def step_names(job):
    return [step.name.partition(" [")[0] for step in job.detail().steps]


def fail_first_attempt():
    if blixard.current_job().attempt == 1:
        raise ConnectionError("crash")


async def respond(messages, info):
    """Call the tools that the prompt lists as TOOL:ARGUMENT, with ; between turns. Then repeat the results."""
    calls["model"] += 1
    turns = messages[0].parts[-1].content.split(";")
    parts = [part for message in messages for part in message.parts]
    turn = len(messages) // 2
    if turn >= len(turns):
        return ModelResponse(
            [TextPart(" ".join(str(part.content) for part in parts if part.part_kind == "tool-return"))]
        )
    wanted = [word.split(":") for word in turns[turn].split()]
    return ModelResponse(
        [ToolCallPart(tool, {"text": text}, f"call{index}") for index, (tool, text) in enumerate(wanted)]
    )


async def echo(text: str) -> str:
    calls[text] += 1
    return text


def make_agent(*tools, name="agent", model=None, instructions=None, timeout=None, **options):
    def ask(context, requests, token):
        tokens.append(token)
        askers.append(context.prompt)

    capabilities = [HandleDeferredToolCalls(handler=ask, timeout=timeout), BlixardDurability(**options)]
    agent = Agent(
        model or FunctionModel(respond),
        name=name,
        instructions=instructions,
        tools=[echo, *tools],
        capabilities=capabilities,
    )
    agent.tool_plain(name="guarded", requires_approval=True)(echo)
    return agent


async def run(agent, prompt, **options):
    return (await agent.run(prompt, **options)).output


def make_failing_model(*errors):
    remaining = list(errors)

    async def fail(messages, info):
        calls["model"] += 1
        if remaining:
            raise remaining.pop(0)
        return ModelResponse([TextPart("done")])

    return FunctionModel(fail)


def read_delays(capsys):
    return [float(text) for text in re.findall(r"; retry \d of \d in (\S+) s", capsys.readouterr().err)]


def test_importing_blixard_leaves_out_pydantic_ai():
    code = "import sys, blixard, blixard.testing; blixard.App('a'); assert 'pydantic_ai' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_outside_a_job():
    assert asyncio.run(run(make_agent(), "echo:a")) == "a"


def test_step_names():
    job = submit(lambda _: run(make_agent(), "echo:a"))
    assert step_names(job) == ["agent: start", "agent: model request 1", "agent: tool echo", "agent: model request 2"]


def test_parallel_tools_overlap_and_keep_their_results(function):
    barrier = asyncio.Barrier(3)

    async def meet(text: str) -> str:
        await barrier.wait()
        return await echo(text)

    async def body(job):
        output = await run(make_agent(meet), "meet:a meet:b meet:c")
        await job.wait_for_any_async("replay")
        return output

    job = submit(body, function)
    job.signal("replay")
    assert (job.result(), calls) == ("a b c", {"model": 2, "a": 1, "b": 1, "c": 1})


def test_new_instructions_and_model_replay(function):
    agents = [make_agent(instructions="Be brief.")]
    job = submit(lambda _: run(agents[-1], "echo:a; guarded:b"), function)
    agents.append(make_agent(instructions="Be polite.", model=FunctionModel(respond, model_name="newer")))
    answer(*tokens, {"approvals": {"call0": True}})
    assert (job.result(), calls) == ("a b", {"model": 3, "a": 1, "b": 1})


@pytest.mark.parametrize(("name", "prompt"), [("agent{}", "echo:a"), ("agent", "echo:a{}")], ids=["name", "prompt"])
def test_changed_run_stops(name, prompt):
    async def body(job):
        await run(make_agent(name=name.format(job.attempt)), prompt.format(job.attempt))
        fail_first_attempt()

    with pytest.raises(JobFailed, match="StepChanged"):
        submit(body).result()
    assert calls["model"] == 2


def test_changed_later_run_fails_its_job():
    async def body(job):
        agent = make_agent()
        await run(agent, "echo:a")
        await run(agent, f"echo:b{job.attempt}")
        fail_first_attempt()

    with pytest.raises(JobFailed, match="StepChanged"):
        submit(body).result()


def test_approvals_stay_with_their_runs():
    """The replay starts the runs in the other order."""

    async def body(job):
        agent = make_agent()
        order = "ab" if job.attempt == 1 else "ba"
        outputs = await asyncio.gather(*(run(agent, f"guarded:{letter}") for letter in order))
        return dict(zip(order, outputs, strict=True))

    job = submit(body, retries=0)
    answer(tokens[0], {"approvals": {"call0": True}})
    answer(tokens[1], {"approvals": {"call0": False}})
    approved = askers[0].removeprefix("guarded:")
    assert job.result()[approved] == approved
    assert (calls, len(tokens)) == ({"model": 4, approved: 1}, 2)


def test_new_run_waits_for_a_slower_task():
    async def body(job):
        if job.attempt == 1:
            await run(make_agent(), "echo:old")
            fail_first_attempt()

        async def run_late():
            await asyncio.sleep(2 * attempt.POLL_SECONDS)  # The new run must meet this one's record first.
            return await run(make_agent(), "echo:old")

        return await asyncio.gather(run(make_agent(), "echo:new"), run_late())

    assert (submit(body).result(), calls) == (["new", "old"], {"model": 4, "old": 1, "new": 1})


async def at_once(*coroutines):
    """Like ``asyncio.gather``, but an error leaves no task running."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    await asyncio.wait(tasks)
    return [task.result() for task in tasks]


async def in_turn(*coroutines):
    """Run each coroutine in its own task, without an overlap."""
    try:
        return [await asyncio.create_task(coroutine) for coroutine in coroutines]
    finally:
        for coroutine in coroutines:
            coroutine.close()


@pytest.mark.parametrize("run_id", [None, "same"])
@pytest.mark.parametrize("gather", [at_once, in_turn])
def test_equal_runs_in_different_tasks_are_refused(gather, run_id):
    async def body(job):
        agent = make_agent()
        await gather(*(run(agent, "echo:a", deps=letter, run_id=run_id) for letter in "ab"))

    job = submit(body)
    with pytest.raises(JobFailed, match="in different tasks"):
        job.result()
    assert len(job.detail().attempts) == 1  # A retry could start them in the other order.


def test_equal_runs_in_a_workflow():
    async def body(job):
        agent = make_agent()
        return await at_once(run(agent, "echo:a"), run(agent, "echo:a"))

    assert submit(body, workflow).result() == ["a", "a"]
    with pytest.raises(JobFailed, match="in different tasks"):
        submit(lambda job: job.step_async("unordered", body, None), workflow).result()


class Customer(BaseModel):
    name: str


class Account:
    def __init__(self, name):
        self.name = name


@pytest.mark.parametrize("make_deps", [dict, Customer, Account])
def test_answer_does_not_reach_an_equal_run(make_deps):
    """The first run suspends the job before the second starts, and the replay starts the second one first."""

    async def body(job):
        agent = make_agent()
        order = "ab" if job.attempt == 1 else "ba"
        await in_turn(*(run(agent, "guarded:refund", deps=make_deps(name=letter)) for letter in order))

    job = submit(body)
    answer(*tokens, {"approvals": {"call0": True}})
    with pytest.raises(JobFailed, match="other deps"):
        job.result()
    assert calls["refund"] == 0


@pytest.mark.parametrize("has_run_id", [False, True])
def test_deps_may_change_in_the_task_of_the_job_or_with_a_run_id(has_run_id):
    async def body(job):
        if has_run_id:
            return await asyncio.create_task(run(make_agent(), "guarded:a", deps=job.attempt, run_id="a"))
        return await run(make_agent(), "guarded:a", deps=job.attempt)

    job = submit(body)
    answer(*tokens, {"approvals": {"call0": True}})
    assert job.result() == "a"


def test_agents_may_share_a_run_id():
    async def body(job):
        return await asyncio.gather(*(run(make_agent(name=name), f"echo:{name}", run_id="7") for name in "ab"))

    assert submit(body).result() == ["a", "b"]


def test_parallel_tools_must_not_share_a_run_id():
    async def delegate(text: str) -> str:
        try:
            return await run(make_agent(name="inner"), "echo:ran", run_id="same")
        except InvalidRequest:
            return "refused"

    output = submit(lambda _: run(make_agent(delegate), "delegate:a delegate:b")).result()
    assert sorted(output.split()) == ["ran", "refused"]


def test_retried_tool_may_repeat_its_run_in_a_new_task():
    async def delegate(text: str) -> str:
        output = await asyncio.create_task(run(make_agent(name="inner"), f"echo:{text}"))
        if calls[text] == 1:
            raise OSError
        return output

    assert submit(lambda _: run(make_agent(delegate, tool_retries=1), "delegate:a"), retries=0).result() == "a"


def test_equal_runs_in_sequence(function):
    async def count(text: str) -> int:
        calls[text] += 1
        return calls[text]

    async def body(job):
        agent = make_agent(count)
        results = [await agent.run("count:a") for _ in range(2)]
        outcome = [[result.output, result.run_id, result.conversation_id] for result in results]
        first = job.step("first", lambda: outcome)
        await job.wait_for_any_async("replay")
        return first, outcome

    job = submit(body, function)
    job.signal("replay")
    first, replayed = job.result()
    assert replayed == first
    assert [output for output, *_ in first] == ["1", "2"]
    assert first[0][1] != first[1][1]


@pytest.mark.parametrize("other_name", ["agent", "other"])
def test_new_step_does_not_take_the_record_of_another_run(other_name):
    """Only the second run has stored its second model request, and the replay reaches that of the first run earlier."""

    async def run_around(agent, prompt, other):
        """Await the other run before this one's second model request."""
        async with agent.iter(prompt) as nodes:
            async for node in nodes:
                if Agent.is_model_request_node(node) and nodes.usage.requests == 1:
                    other_output = await other()
        return [other_output, nodes.result.output]

    async def body(job):
        first = make_agent(), "echo:a; echo:b"
        second = make_agent(name=other_name), "echo:c; echo:d"
        outer, inner = (first, second) if job.attempt == 1 else (second, first)

        async def run_inner():
            output = await run(*inner)
            fail_first_attempt()
            return output

        return await run_around(*outer, run_inner)

    assert submit(body).result() == ["a b", "c d"]
    assert calls == {"model": 6, "a": 1, "b": 1, "c": 1, "d": 1}


def test_runs_with_their_own_ids_may_change_order():
    async def read(context: RunContext, text: str) -> str:
        return await echo(context.deps)

    async def body(job):
        agent = make_agent(read)
        order = "ab" if job.attempt == 1 else "ba"
        outputs = await asyncio.gather(*(run(agent, "read:x", deps=letter, run_id=letter) for letter in order))
        fail_first_attempt()
        return outputs

    assert (submit(body).result(), calls) == (["b", "a"], {"model": 4, "a": 1, "b": 1})


def test_events_are_handled_once():
    """The second tool ends first, and the first one ends only in the replay."""
    results = []

    async def handle(context, events):
        results.extend([event.tool_call_id async for event in events if isinstance(event, FunctionToolResultEvent)])

    async def late(text: str) -> str:
        if blixard.current_job().attempt == 1:
            await asyncio.Event().wait()
        return text

    async def stream(messages, info):
        tool_calls = [DeltaToolCall(tool, '{"text": "a"}', tool_call_id=tool) for tool in ("late", "echo")]
        yield "done" if len(messages) > 1 else dict(enumerate(tool_calls))

    async def body(job):
        agent = make_agent(late, model=FunctionModel(stream_function=stream), event_stream_handler=handle)
        async with agent.run_stream_events("go") as events:
            async for event in events:
                if isinstance(event, FunctionToolResultEvent):
                    fail_first_attempt()

    submit(body).result()
    assert results == ["echo", "late"]


@pytest.mark.parametrize("streaming_attempt", [1, 2])
def test_streaming_may_start_or_stop(streaming_attempt):
    async def handle(context, events):
        async for _ in events:
            pass

    async def body(job):
        handler = handle if job.attempt == streaming_attempt else None
        output = await run(make_agent(model=TestModel(call_tools=["echo"]), event_stream_handler=handler), "go")
        fail_first_attempt()
        return output

    assert (submit(body).result(), calls) == ('{"echo":"a"}', {"a": 1})


def test_handler_gets_deltas_during_the_request():
    has_arrived = asyncio.Event()

    async def handle(context, events):
        async for event in events:
            if isinstance(event, PartDeltaEvent):
                has_arrived.set()

    async def stream(messages, info):
        yield "a"
        yield "b"
        await has_arrived.wait()
        yield "c"

    agent = make_agent(model=FunctionModel(stream_function=stream), event_stream_handler=handle)
    assert submit(lambda _: run(agent, "go")).result() == "abc"


class Order(BaseModel):
    order_id: int = Field(alias="orderId")
    total: int = Field(default=3, serialization_alias="Total")


@pytest.mark.parametrize(
    "value",
    [
        Order(orderId=1),
        {"orders": [Order(orderId=1)]},
        ToolReturn(Order(orderId=1)),
        [ImageUrl("https://example.com/a", media_type="image/png"), BinaryContent(b"\xff", media_type="image/png")],
        {"data": b"\xff\xfe", "day": dt.date(2026, 1, 2)},
    ],
    ids=["model", "nested", "wrapped", "files", "bytes"],
)
def test_model_sees_the_same_result_as_outside_a_job(value):
    seen = []

    async def look(messages, info):
        if len(messages) > 1:
            part = messages[-1].parts[0]
            seen.append((part.model_response_str(), [file.identifier for file in part.files]))
        return await respond(messages, info)

    async def fetch(text: str) -> object:
        return value

    agent = make_agent(fetch, model=FunctionModel(look))
    asyncio.run(run(agent, "fetch:a"))
    submit(lambda _: run(agent, "fetch:a"), retries=0).result()
    outside, inside = seen
    assert inside == outside


def test_invalid_output_suggests_a_rerun(function):
    job = submit(lambda _: run(make_agent(model=make_failing_model()), "go", output_type=int), function, retries=0)
    with pytest.raises(JobFailed, match="blixard rerun"):
        job.result()


def test_unreadable_result_is_not_a_validation_error():
    with pytest.raises(StepChanged, match="expected type"):
        BlixardDurability().engine_spec.codec.load(int, "text")


def test_replay_repeats_no_spans():
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    agent = make_agent()
    agent.instrument = InstrumentationSettings(tracer_provider=provider)
    submit(lambda _: run(agent, "guarded:a"))
    answer(*tokens, {"approvals": {"call0": True}})
    assert sum(span.name.startswith("chat") for span in exporter.get_finished_spans()) == calls["model"] == 2


def test_agent_in_a_tool_keeps_its_steps():
    async def delegate(text: str) -> str:
        output = await run(make_agent(name="inner"), f"echo:{text}")
        fail_first_attempt()
        return output

    assert submit(lambda _: run(make_agent(delegate), "delegate:a")).result() == "a"
    assert calls == {"model": 4, "a": 1}


def test_replay_keeps_the_usage_of_agents_in_tools(function):
    usages = []

    async def delegate(context: RunContext, text: str) -> str:
        return await run(make_agent(name="inner"), f"echo:{text}", usage=context.usage)

    async def measure():
        usages.append((await make_agent(delegate).run("delegate:a delegate:b")).usage)

    async def body(job):
        await measure()
        await job.wait_for_any_async("replay")

    asyncio.run(measure())
    job = submit(body, function)
    job.signal("replay")
    job.result()
    outside, first, replayed = usages
    assert outside == first == replayed
    assert replayed.requests == 6


@pytest.mark.parametrize(
    ("error", "delay"),
    [
        (exceptions.ModelRateLimitError("m", "slow down", retry_after=7), 7),
        (exceptions.ModelRateLimitError("m", "slow down", retry_after=0.02), 1),
        (exceptions.ModelAPIError("m", "the response has null choices"), 1),
        (exceptions.ModelHTTPError(503, "m"), 1),
        (exceptions.ModelConnectionError("m", "reset"), 1),
    ],
)
def test_temporary_error_is_retried(error, delay, capsys):
    job = submit(lambda _: run(make_agent(model=make_failing_model(error)), "go"), retries=0)
    assert (job.result(), calls["model"]) == ("done", 2)
    assert delay <= read_delays(capsys)[0] <= 1.25 * delay


def test_fallback_model_is_retried_after_the_shortest_delay(capsys):
    models = [make_failing_model(exceptions.ModelRateLimitError("m", "", retry_after=delay)) for delay in (9, 4)]
    assert submit(lambda _: run(make_agent(model=FallbackModel(*models)), "go"), retries=0).result() == "done"
    assert 4 <= read_delays(capsys)[0] <= 5


@pytest.mark.parametrize(
    ("error", "count"),
    [
        (exceptions.ModelHTTPError(401, "m"), 1),
        (exceptions.ModelQuotaExceededError("m", "pay"), 1),
        (exceptions.ModelRateLimitError("m", "slow down", retry_after=1), 3),
    ],
)
def test_final_error_keeps_its_type_in_a_replay(error, count, function):
    async def body(job):
        try:
            await run(make_agent(model=make_failing_model(*[error] * 9), model_retries=2), "go")
        except type(error):
            await job.wait_for_any_async("replay")
            return "caught"

    job = submit(body, function, retries=0)
    job.signal("replay")
    assert (job.result(), calls["model"]) == ("caught", count)


@pytest.mark.parametrize(("options", "count"), [({}, 1), ({"tool_retries": 2}, 3)])
def test_tool_retries(options, count):
    async def broken(text: str) -> str:
        raise OSError(await echo(text))

    with pytest.raises(JobFailed, match="OSError"):
        submit(lambda _: run(make_agent(broken, **options), "broken:a"), retries=0).result()
    assert calls["a"] == count


@pytest.mark.parametrize("options", [{"model_retries": -1}, {"tool_retries": "3"}])
def test_invalid_retries(options):
    with pytest.raises(InvalidRequest, match="_retries must be"):
        BlixardDurability(**options)


def test_large_result_names_the_tool(function):
    async def dump(text: str) -> str:
        return await echo(text) * MAX_STEP_BYTES

    with pytest.raises(JobFailed, match=r"LimitExceeded.*tool dump .*MAX_STEP_BYTES"):
        submit(lambda _: run(make_agent(dump, tool_retries=2), "dump:a"), function, retries=0).result()
    assert calls["a"] == 1


def test_toolset_of_one_run_is_refused():
    with pytest.raises(JobFailed, match="UserError"):
        submit(lambda _: run(make_agent(), "echo:a", toolsets=[FunctionToolset([run])]), retries=0).result()


def test_each_wait_has_its_own_token(function):
    job = submit(lambda _: run(make_agent(), "guarded:a; guarded:b"), function)
    (first,) = tokens
    assert job.state() == "pending"
    answer(first, DeferredToolResults(approvals={"call0": True}))
    answer(first, DeferredToolResults(approvals={"call0": True}))
    assert calls["b"] == 0
    answer(tokens[1], DeferredToolResults(approvals={"call0": False}))
    assert (job.result(), len(tokens)) == ("a The tool call was denied.", 2)


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
    return [task.result() for task in tasks]


@pytest.mark.parametrize("gather", [asyncio.gather, in_task_group])
def test_concurrent_waits_are_answered_in_any_order(function, gather):
    async def body(job):
        agent = make_agent()
        return await gather(run(agent, "guarded:a"), run(agent, "guarded:b"))

    job = submit(body, function, retries=0)
    for count, token in enumerate(reversed(tokens), 1):
        answer(token, {"approvals": {"call0": True}})
        assert calls["a"] + calls["b"] == count
    assert (job.result(), len(tokens)) == (["a", "b"], 2)


def test_wait_in_a_task_group_inside_a_step(function):
    async def ask():
        return await in_task_group(run(make_agent(), "guarded:a"))

    job = submit(lambda job: job.step_async("ask", ask), function, retries=0)
    answer(*tokens, {"approvals": {"call0": True}})
    assert (job.result(), calls) == (["a"], {"model": 2, "a": 1})


def test_wait_lets_running_steps_finish(monkeypatch):
    is_draining = asyncio.Event()
    drain = attempt.Attempt._drain
    monkeypatch.setattr(attempt.Attempt, "_drain", lambda self: is_draining.set() or drain(self))

    async def slow(text: str) -> str:
        await echo(text)
        await is_draining.wait()
        await asyncio.sleep(4 * attempt.POLL_SECONDS)  # An idle job would be suspended meanwhile.
        return await echo(text.upper())

    async def body(job):
        agent = make_agent(slow)
        return await asyncio.gather(run(agent, "guarded:a"), run(agent, "slow:b"))

    job = submit(body, retries=0)
    assert (job.state(), calls["B"]) == ("pending", 1)
    answer(*tokens, {"approvals": {"call0": True}})
    assert (job.result(), calls) == (["a", "B"], {"model": 4, "a": 1, "b": 1, "B": 1})


def test_wait_times_out(function):
    job = submit(lambda _: run(make_agent(timeout=dt.timedelta(days=1)), "guarded:a"), function)
    assert "no answer arrived within 1 day" in job.result()
    assert calls["a"] == 0


@pytest.mark.parametrize("value", [{"kind": "tool-return"}, exceptions.ModelRetry("again")], ids=["dict", "retry"])
def test_external_result(value):
    async def external(text: str) -> str:
        raise exceptions.CallDeferred

    job = submit(lambda _: run(make_agent(external), "external:a"), retries=0)
    answer(*tokens, DeferredToolResults(calls={"call0": value}))
    assert job.result() == str(value)


@pytest.mark.parametrize(("token", "payload"), [("job_1", None), ("job_1:answer-" + "0" * 16, object())])
def test_invalid_answer(token, payload):
    with pytest.raises(InvalidRequest, match=r"invalid token|cannot be converted"):
        answer(token, payload)


@pytest.mark.parametrize(
    "payload",
    [
        True,
        None,
        {"call0": True, "call1": True},
        {"approvals": {"call0": True}},
        {"approvals": {"call0": True, "call1": "yes"}},
        {"approvals": {"call0": True, "call1": True, "call2": True}},
        {"approvals": {"call0": True}, "calls": {"call1": "result"}},
        {"approvals": {"call0": True, "call1": True}, "answered_by": {"call2": "me"}},
        DeferredToolResults(approvals={"call0": True}),
    ],
)
def test_wait_survives_a_wrong_answer(payload):
    job = submit(lambda _: run(make_agent(), "guarded:a guarded:b"), retries=0)
    with pytest.raises(InvalidRequest, match="the answer"):
        answer(*tokens, payload)
    answer(*tokens, {"approvals": {"call1": True, "call0": True}})
    assert job.result() == "a b"


@pytest.mark.parametrize("order", [1, -1])
def test_answer_omits_the_calls_of_other_handlers(order):
    capabilities = [
        HandleDeferredToolCalls(handler=lambda context, requests, token: tokens.append(token)),
        BlixardDurability(),
        HandleDeferredToolCalls(handler=lambda context, requests: DeferredToolResults(approvals={"call0": True})),
    ]
    agent = Agent(FunctionModel(respond), name="agent", capabilities=capabilities[::order])
    agent.tool_plain(name="guarded", requires_approval=True)(echo)
    job = submit(lambda _: run(agent, "guarded:a guarded:b"), retries=0)
    with pytest.raises(InvalidRequest, match="the answer"):
        answer(*tokens, {"approvals": {"call0": True, "call1": True}})
    answer(*tokens, {"approvals": {"call1": True}})
    assert job.result() == "a b"


def test_other_waits_take_any_answer():
    async def review(context, *, result):
        calls[await wait_for_external_event("review", ask=tokens.append)] += 1
        return result

    job = submit(lambda _: run(make_agent(), "guarded:a", capabilities=[Hooks(after_run=review)]), retries=0)
    answer(tokens[0], {"approvals": {"call0": True}})
    answer(tokens[1], "fine")
    assert (job.result(), calls["fine"]) == ("a", 1)


def test_sleep_suspends_the_job(function, jobs):
    class PollingModel(FunctionModel):
        def continuation_delay(self, response):
            return 3600

        async def cancel_suspended_response(self, response):
            calls["cancelled"] += 1

    async def poll(messages, info):
        calls["model"] += 1
        state = "complete" if calls["model"] == 2 else "suspended"
        return ModelResponse([TextPart("done")], state=state, provider_response_id="batch")

    job = submit(lambda _: run(make_agent(model=PollingModel(poll)), "go"), function, retries=0)
    assert (job.result(), calls) == ("done", {"model": 2})
    assert (len(job.detail().attempts), jobs.clock.monotonic() >= 3600) == (2, True)


def test_timeout_counts_from_the_first_attempt():
    deadlines = []

    async def body(job):
        async with make_agent().iter("echo:a", timeout=3600) as steps:
            async for _ in steps:
                pass
            deadlines.append(steps.ctx.deps.deadline)
        fail_first_attempt()

    submit(body).result()
    assert deadlines[0] == deadlines[1] is not None


def test_state_ends_with_the_attempt():
    gc.collect()
    before = len(attempt._ATTEMPTS)
    for _ in range(10):
        submit(lambda _: run(make_agent(), "guarded:a"))
    gc.collect()
    assert len(attempt._ATTEMPTS) < before + 5  # Idle threads may still refer to the latest contexts.


@pytest.mark.parametrize("wrap", [False, True])
@pytest.mark.parametrize(
    "error", [exceptions.ModelHTTPError(400, "m"), exceptions.ModelQuotaExceededError("m", "pay")], ids=["400", "quota"]
)
def test_permanent_error_is_requested_once(function, error, wrap):
    async def body(job):
        try:
            await run(make_agent(model=make_failing_model(copy.copy(error))), "go")
        except exceptions.ModelAPIError as failure:
            if wrap:
                raise LookupError from failure
            raise

    job = submit(body, function)
    assert (job.state(), calls["model"]) == ("failed", 1)
    job.retry()
    assert calls["model"] == 2


def test_another_model_keeps_its_retries_after_a_permanent_error():
    async def body(job):
        try:
            await run(make_agent(model=make_failing_model(exceptions.ModelHTTPError(401, "m"))), "go")
        except exceptions.ModelHTTPError:
            return await run(
                make_agent(name="other", model=make_failing_model(exceptions.ModelHTTPError(503, "m"))), "go"
            )

    assert submit(body, retries=0).result() == "done"


def test_long_delay_is_left_to_the_job(jobs):
    model = make_failing_model(exceptions.ModelRateLimitError("m", "slow down", retry_after=3600))
    job = submit(lambda _: run(make_agent(model=model), "go"))
    assert (job.result(), len(job.detail().attempts), jobs.clock.monotonic() >= 3600) == ("done", 2, True)


async def add(context: RunContext, text: str) -> str:
    context.deps.append(await echo(text))
    return text


def test_replay_repeats_the_changes_of_tools(function):
    async def body(job):
        basket = []
        await run(make_agent(add), "add:a add:b; add:c", deps=basket)
        await job.wait_for_any_async("replay")
        return basket

    job = submit(body, function)
    job.signal("replay")
    assert (job.result(), calls) == (["a", "b", "c"], {"model": 3, "a": 1, "b": 1, "c": 1})


def test_changes_of_an_inner_agent_count_once():
    async def delegate(context: RunContext, text: str) -> str:
        context.deps.append("before")
        await run(make_agent(add, name="inner"), f"add:{text}", deps=context.deps)
        fail_first_attempt()
        return text

    async def body(job):
        basket = []
        await run(make_agent(delegate), "delegate:a", deps=basket)
        job.sleep(1)
        return basket

    assert (submit(body).result(), calls["a"]) == (["before", "a"], 1)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_overlapping_changes(is_interrupted):
    """The first tool ends last, so a replay reaches the tools in the other order."""
    is_stored = asyncio.Event()

    async def slow(context: RunContext, text: str) -> str:
        await add(context, "first")
        await is_stored.wait()
        if is_interrupted:
            fail_first_attempt()
        return await add(context, "last")

    async def body(job):
        basket = []
        async with make_agent(slow, add, model=FunctionModel(stream_function=stream_response)).run_stream_events(
            "slow:a add:second", deps=basket
        ) as events:
            async for event in events:
                if isinstance(event, FunctionToolResultEvent):
                    is_stored.set()
        job.sleep(1)
        return basket

    job = submit(body)
    if is_interrupted:
        with pytest.raises(JobFailed, match="overlapped"):
            job.result()
    else:
        assert (job.result(), calls["first"]) == (["first", "second", "last"], 1)


async def stream_response(messages, info):
    for index, part in enumerate((await respond(messages, info)).parts):
        if isinstance(part, ToolCallPart):
            yield {index: DeltaToolCall(part.tool_name, part.args_as_json_str(), tool_call_id=part.tool_call_id)}
        else:
            for letter in part.content:
                yield letter


@pytest.mark.parametrize("has_handler", [False, True])
def test_text_is_emitted_once(function, has_handler):
    async def handle(context, events):
        async for _ in events:
            calls["events"] = 1
            return

    async def stream(messages, info):
        async for item in stream_response(messages, info):
            yield item
            if item == "b" and not calls["broken"]:
                calls["broken"] = 1
                raise exceptions.ModelConnectionError("m", "reset")

    async def body(job):
        model, handler = FunctionModel(stream_function=stream), handle if has_handler else None
        output = await run(make_agent(model=model, emit_text=True, event_stream_handler=handler), "echo:abc")
        await job.wait_for_any_async("replay")
        return output

    job = submit(body, function, retries=0)
    job.signal("replay")
    assert (job.result(), list(job.stream()), calls["events"]) == ("abc", ["a", "b", "c"], has_handler)
    assert ("agent: event handler" in step_names(job)) == has_handler


def test_emit_text_does_not_stream_outside_a_job():
    assert asyncio.run(run(make_agent(emit_text=True), "echo:a")) == "a"


def test_each_call_is_a_request(function):
    job = submit(lambda _: run(make_agent(), "guarded:a guarded:b; guarded:a"), function, retries=0)
    first, second = requests.list_requests(job)
    assert (first["value"], second["value"]["arguments"]) == (
        {"tool": "guarded", "arguments": {"text": "a"}},
        {"text": "b"},
    )
    with pytest.raises(InvalidRequest, match="cannot be answered"):
        requests.answer(second["id"], "no", client=app.client)
    requests.answer(second["id"], {"approved": False, "message": "never"}, client=app.client)
    assert requests.list_requests(job) == [first]
    for _ in range(2):
        requests.answer(first["id"], True, client=app.client)
    [third] = requests.list_requests(job)
    assert (third["value"], calls["a"]) == (first["value"], 1)
    answer(tokens[1], {"approvals": {"call0": True}})
    assert (sorted(job.result().split()), job.published("requests")) == (["a", "a", "never"], [])


def test_call_keeps_its_own_answer():
    job = submit(lambda _: run(make_agent(), "guarded:a guarded:b"), retries=0)
    requests.answer(requests.list_requests(job)[0]["id"], False, client=app.client)
    answer(*tokens, {"approvals": {"call0": True, "call1": True}})
    assert (job.state(), calls["a"], calls["b"]) == ("completed", 0, 1)


def test_timeout_keeps_the_answers_that_arrived():
    async def external(text: str) -> str:
        raise exceptions.CallDeferred

    agent = make_agent(external, timeout=dt.timedelta(days=1))
    job = submit(lambda _: run(agent, "external:a external:b guarded:c"), retries=0)
    request = next(each for each in requests.list_requests(job) if each["value"]["arguments"] == {"text": "a"})
    requests.answer(request["id"], {"kind": "mine"}, client=app.client)
    assert job.result().count("no answer arrived") == 2
    assert ("{'kind': 'mine'}" in job.result(), calls["c"]) == (True, 0)


def test_requests_of_concurrent_runs_stay_listed():
    async def body(job):
        order = "ab" if job.attempt % 2 else "ba"
        await asyncio.gather(*(run(make_agent(), f"guarded:{letter}; guarded:{letter}2") for letter in order))

    job = submit(body, retries=0)
    for answered, waiting in ("a", {"a2", "b"}), ("a2", {"b"}), ("b", {"b2"}), ("b2", set()):
        ids = {each["value"]["arguments"]["text"]: each["id"] for each in requests.list_requests(job)}
        requests.answer(ids[answered], True, client=app.client)
        assert {each["value"]["arguments"]["text"] for each in job.published("requests")} == waiting


def test_long_request_is_cut():
    job = submit(lambda _: run(make_agent(), f"guarded:{'x' * 100_000} guarded:b"), retries=0)
    long, short = requests.list_requests(job)
    assert (long["is_cut"], "guarded" in long["value"], short["value"]["arguments"]) == (True, True, {"text": "b"})
