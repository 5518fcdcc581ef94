"""The rules of ``DurableRunner``, with OpenAI's client and the real queue in memory. A retry stands in for a crash."""

import asyncio
import dataclasses
import secrets
import subprocess
import sys
from collections import Counter

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunContextWrapper, SQLiteSession, function_tool
from agents.mcp import MCPServerStdio
from agents.sandbox import SandboxAgent
from agents.testing import ScriptedModel, assistant_message
from pydantic import BaseModel

import blixard
from blixard.agents import answer, list_requests
from blixard.errors import InvalidRequest, JobFailed
from blixard.openai_agents import DurableRunner
from blixard.testing import inline
from tests.support.model_provider import Raw, Reply, end_early, refusal, serve_model

app = blixard.App("openai-agents")
bodies = []
calls = Counter()
asked = []
runner = DurableRunner(on_request=asked.append)
MCP_SERVER = """
from mcp.server import MCPServer
server = MCPServer("weather")
@server.tool()
def forecast(text: str) -> str:
    with open(text, "a") as file:
        file.write("called")
    return "rain"
server.run()
"""


@app.job(retries=1)
async def ordinary():
    return await bodies[-1]()


@app.job(retries=1, workflow=True)
async def workflow():
    return await bodies[-1]()


@app.job(retries=1)
def synchronous():
    return bodies[-1]()


def respond(request):
    """Call the tools that the last prompt lists as TOOL:ARGUMENT, with ; between turns. Then repeat the results."""
    done = len(request.outputs)
    for turn in request.prompts[-1].split(";"):
        wanted = [word.split(":", 1) for word in turn.split() if ":" in word]
        if done < len(wanted):
            return Reply(calls=[(tool, {"input" if tool == "ask" else "text": text}) for tool, text in wanted])
        done -= len(wanted)
    return Reply(["got", *(f" {output}" for output in request.outputs)])


@pytest.fixture(autouse=True)
def provider(monkeypatch):
    calls.clear()
    asked.clear()
    agents.set_tracing_disabled(True)
    with serve_model(respond) as provider, inline(app, replay=True, time_out_waits=True):
        for name, value in provider.variables.items():
            monkeypatch.setenv(name, value)
        yield provider


@pytest.fixture(params=["responses", "chat_completions"])
def api(request):
    agents.set_default_openai_api(request.param)
    yield request.param
    agents.set_default_openai_api("responses")


async def run_plain(agent, prompt, using=runner, **options):
    return await using.run(agent, prompt, **options)


async def run_streamed(agent, prompt, using=runner, **options):
    result = using.run_streamed(agent, prompt, **options)
    async for _ in result.stream_events():
        pass
    return result


@pytest.fixture(params=[run_plain, run_streamed], ids=["plain", "streamed"])
def run(request):
    return request.param


def submit(body, function=ordinary, **options):
    bodies.append(body)
    return function.options(**options).submit()


def submit_run(agent, prompt, run=run_plain, function=ordinary, **options):
    """Submit a job that fails once after its run, and so replays it."""

    async def body():
        result = await run(agent, prompt, **options)
        fail_once()
        return result.final_output

    return submit(body, function)


def fail_once():
    calls["ends"] += 1
    if calls["ends"] == 1:
        raise ConnectionError("crash")


def step_names(job):
    return [step.name.partition(" [")[0] for step in job.detail().steps]


def decide(index, value):
    answer(asked[index]["id"], value, client=app.client)


async def echo(text: str) -> str:
    calls[text] += 1
    return text


def make_agent(*tools, name="clerk", **options):
    guarded = function_tool(echo, name_override="guarded", needs_approval=True)
    return Agent(name, tools=[function_tool(echo), guarded, *tools], **options)


@dataclasses.dataclass
class Cart:
    items: list[str] = dataclasses.field(default_factory=list)
    ticket: str = ""


class Forecast(BaseModel):
    city: str


def test_a_replay_repeats_no_call_and_has_the_same_result(api, run, provider):
    seen = []

    async def body():
        result = await run(make_agent(), "echo:a;echo:b echo:c")
        seen.append((result.to_input_list(), result.context_wrapper.usage.total_tokens, result.last_response_id))
        fail_once()
        return result.final_output

    job = submit(body)
    assert job.result() == "got a b c"
    assert (len(provider.requests), calls["a"], calls["b"], calls["c"]) == (3, 1, 1, 1)
    assert seen[0] == seen[1]
    assert seen[0][1] == 45
    assert step_names(job)[:4] == [
        "clerk: start",
        "clerk: model request 1",
        "clerk: tool echo",
        "clerk: model request 2",
    ]


def test_a_replay_streams_the_same_text():
    deltas = []

    async def body():
        events = [event async for event in runner.run_streamed(make_agent(), "echo:a echo:b").stream_events()]
        deltas.append(
            [e.data.delta for e in events if getattr(getattr(e, "data", e), "type", "").endswith("text.delta")]
        )
        fail_once()

    submit(body).result()
    assert deltas == [["got", " a", " b"]] * 2


def test_a_deploy_may_switch_streaming(run, provider):
    async def body():
        current = run if calls["ends"] else {run_plain: run_streamed, run_streamed: run_plain}[run]
        result = await current(make_agent(), "echo:a")
        fail_once()
        return result.final_output

    assert (submit(body).result(), len(provider.requests)) == ("got a", 2)


def test_run_sync(provider):
    def body():
        try:
            return runner.run_sync(make_agent(), "guarded:a").final_output
        finally:
            asyncio.get_event_loop().close()
            asyncio.set_event_loop(None)

    job = submit(body, synchronous)
    decide(0, True)
    assert (job.result(), len(provider.requests)) == ("got a", 2)


async def test_outside_a_job_the_sdk_is_unchanged(run):
    agent = make_agent()
    assert submit_run(agent, "echo:a").result() == "got a"
    result = await run(agent, "guarded:b")
    assert [item.name for item in result.interruptions] == ["guarded"]
    assert (await agents.Runner.run(agent, "echo:a")).final_output == "got a"
    assert calls["a"] == 2


def test_the_package_does_not_import_the_sdk():
    subprocess.run([sys.executable, "-c", "import sys, blixard.agents; assert 'agents' not in sys.modules"], check=True)


@pytest.mark.parametrize("function", [ordinary, workflow], ids=["job", "workflow"])
def test_each_approval_has_its_own_answer(run, function, provider):
    job = submit_run(make_agent(), "guarded:a;guarded:a guarded:b", run, function)
    assert list_requests(job) == asked
    assert asked[0]["value"] == {"tool": "guarded", "arguments": {"text": "a"}}
    decide(0, True)
    decide(0, True)
    assert (calls["a"], len(list_requests(job))) == (1, 2)
    decide(2, True)
    decide(1, {"approved": False, "message": "too much"})
    assert job.result() == "got a too much b"
    assert (calls["a"], calls["b"], len(asked), len(provider.requests)) == (1, 1, 3, 3)


def test_an_approval_times_out():
    job = submit_run(make_agent(), "guarded:a", using=DurableRunner(approval_timeout=60))
    assert ("no answer arrived" in job.result(), calls["a"]) == (True, 0)


def test_a_replay_keeps_the_need_for_an_approval():
    async def is_risky(context, arguments, call_id):
        calls["checks"] += 1
        return calls["checks"] == 1

    job = submit_run(make_agent(function_tool(echo, name_override="pay", needs_approval=is_risky)), "pay:a;pay:b")
    decide(0, {"approved": False, "message": "no"})
    assert (job.result(), calls["a"], len(asked)) == ("got no b", 0, 1)


def test_arguments_that_validation_changes_need_an_approval():
    async def is_large(context, arguments, call_id):
        return arguments["text"] == 1000

    @function_tool(needs_approval=is_large)
    def pay(text: int) -> str:
        return "paid"

    submit_run(make_agent(pay), "pay:1000")
    assert asked[0]["value"]["arguments"] == {"text": "1000"}


def test_concurrent_runs_wait_separately(run, provider):
    async def body():
        results = await asyncio.gather(run(make_agent(), "guarded:a"), run(make_agent(), "echo:c;guarded:b"))
        return [result.final_output for result in results]

    job = submit(body)
    for index, request in enumerate(list_requests(job)):
        decide(index, {"approved": request["value"]["arguments"] == {"text": "b"}, "message": "no"})
    assert (job.result(), len(provider.requests)) == (["got no", "got c b"], 5)


def test_equal_runs_in_two_tasks_need_ids():
    def gather(*ids):
        async def body():
            await asyncio.gather(*(runner.run(make_agent(), "hi", run_id=each) for each in ids))

        return submit(body)

    with pytest.raises(JobFailed, match="AmbiguousRun"):
        gather(None, None).result()
    gather("ann", "bob").result()


def test_an_answer_does_not_go_to_a_run_with_another_context():
    async def body():
        await asyncio.create_task(runner.run(make_agent(), "guarded:a", context=Cart(ticket=str(len(asked)))))

    job = submit(body)
    decide(0, True)
    with pytest.raises(JobFailed, match="AmbiguousRun"):
        job.result()
    assert calls["a"] == 0


def test_a_tools_changes_to_the_context_are_replayed(run):
    @function_tool
    def add(context: RunContextWrapper[Cart], text: str) -> str:
        context.context.items.append(text)
        return "added"

    async def body():
        await run(make_agent(add), "add:tea;guarded:a;add:jam", context=(cart := Cart()))
        fail_once()
        return cart.items

    job = submit(body)
    decide(0, True)
    assert job.result() == ["tea", "jam"]


class Opaque:
    def __str__(self):
        return "opaque"


@pytest.mark.parametrize(
    ("value", "kept"),
    [
        ([Forecast(city="Oslo")], [Forecast(city="Oslo")]),
        ({"b": [1, 2], "a": None}, {"b": [1, 2], "a": None}),
        (Opaque(), "opaque"),
        (agents.ToolOutputImage(image_url="data:image/png;base64," + "A" * 3_000_000), None),
        ([agents.ToolOutputText(text="hi"), {"type": "image", "file_id": "file-1"}], None),
    ],
    ids=["models", "plain", "object", "screenshot", "media"],
)
def test_a_tools_result_is_replayed_as_the_model_saw_it(value, kept):
    outputs = []

    async def body():
        look = function_tool(lambda text: value, name_override="look", strict_mode=False)
        outputs.append((await runner.run(make_agent(look), "look:a")).new_items[1])
        fail_once()

    submit(body).result()
    assert outputs[0].raw_item == outputs[1].raw_item
    assert kept is None or outputs[1].output == kept


@pytest.mark.parametrize(("failures", "expected"), [(2, "got done"), (3, "got An error occurred")])
def test_a_tools_error_reaches_the_model_after_its_retries(failures, expected):
    @function_tool
    def flaky(text: str) -> str:
        calls["flaky"] += 1
        if calls["flaky"] <= failures:
            raise OSError("down")
        return "done"

    job = submit_run(make_agent(flaky), "flaky:a", using=DurableRunner(tool_retries=2))
    assert (job.result()[: len(expected)], calls["flaky"]) == (expected, 3)


def test_a_tool_with_a_schema_may_fail():
    @function_tool(output_type=Forecast)
    def forecast(text: str) -> Forecast:
        return Forecast(city={"a": "Oslo"}[text])

    job = submit_run(make_agent(forecast), "forecast:a forecast:b")
    assert job.result().startswith('got {"city":"Oslo"} An error occurred')


def test_a_tool_that_has_timed_out_is_not_repeated():
    @function_tool(timeout=0.01)
    async def hang(text: str) -> str:
        calls["hang"] += 1
        await asyncio.Event().wait()

    assert ("timed out" in submit_run(make_agent(hang), "hang:a").result(), calls["hang"]) == (True, 1)


def test_handoffs_keep_the_agents_and_the_context(run, provider):
    def assign(context):
        context.context.ticket = secrets.token_hex()

    billing = make_agent(name="billing")
    triage = Agent("triage", handoffs=[agents.handoff(billing, "pass", on_handoff=assign)])
    seen = []

    async def body():
        result = await run(triage, "pass:a;echo:b", context=(cart := Cart()))
        seen.append((result.last_agent is billing, cart.ticket))
        fail_once()

    job = submit(body)
    job.result()
    assert seen == [(True, seen[0][1])] * 2
    assert (len(provider.requests), calls["b"]) == (3, 1)
    assert {"triage: handoff to billing", "billing: tool echo"} <= set(step_names(job))


@pytest.mark.parametrize("options", [{}, {"run_config": {"model": "other"}}, {"on_stream": lambda event: None}])
def test_an_agent_as_a_tool_has_steps_and_approvals(run, provider, options):
    def script(request):
        if "ask" in request.tools and not request.outputs:
            return Reply(calls=[("ask", {"input": "echo:a;guarded:b"}), ("ask", {"input": "echo:c"})])
        return respond(request)

    provider.script = script
    expert = make_agent(name="expert").as_tool("ask", "Ask the expert.", **options)
    job = submit_run(Agent("boss", tools=[expert]), "go", run)
    decide(0, True)
    assert job.result() == "got got c got a b"
    assert (len(provider.requests), calls["a"], calls["b"], calls["c"]) == (7, 1, 1, 1)
    assert {"expert: model request 3", "expert: tool guarded"} <= set(step_names(job))


@pytest.mark.parametrize("status", [400, 500])
def test_an_agent_as_a_tool_that_has_failed_does_not_continue_in_a_replay(provider, status):
    def script(request):
        is_expert = "ask" not in request.tools
        return refusal(status, "failure") if is_expert and not calls["ends"] else respond(request)

    provider.script = script
    boss = make_agent(make_agent(name="expert").as_tool("ask", "Ask the expert."), name="boss")
    job = submit_run(boss, "ask:echo:a;guarded:b")
    decide(0, True)
    assert (job.result().startswith("got An error occurred"), calls["a"]) == (True, 0)


def test_lazy_tools_are_steps():
    agent = Agent("clerk", tools=[agents.lazy(lambda: make_agent().tools)])
    job = submit_run(agent, "echo:a;guarded:b")
    decide(0, True)
    assert (job.result(), calls["a"], calls["b"]) == ("got a b", 1, 1)


def test_a_hooks_step_may_run_an_agent(provider):
    class Hooks(agents.RunHooks):
        async def on_tool_end(self, context, agent, tool, result):
            async def summarize(text):
                return (await agents.Runner.run(make_agent(name="scribe"), f"echo:{text}")).final_output

            summaries.append(await blixard.current_job().step_async("summarize", summarize, result * 2))

    summaries = []
    job = submit_run(make_agent(), "echo:a;guarded:b", hooks=Hooks())
    decide(0, True)
    job.result()
    assert summaries[-2:] == ["got aa", "got bb"]
    assert not any(name.startswith("scribe") for name in step_names(job))


@pytest.mark.parametrize("kind", ["input", "output"])
def test_a_replay_keeps_a_guardrails_verdict(run, kind, provider):
    async def judge(context, agent, value):
        calls["judge"] += 1
        await agents.Runner.run(Agent("judge"), "well?")
        return GuardrailFunctionOutput(Forecast(city="Oslo"), tripwire_triggered=calls["judge"] == 1)

    guardrail = getattr(agents, f"{kind}_guardrail")(judge)

    async def body():
        try:
            await run(make_agent(**{f"{kind}_guardrails": [guardrail]}), "hi")
        except (agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered) as error:
            fail_once()
            return error.guardrail_result.output.output_info.city

    assert (submit(body).result(), calls["judge"]) == ("Oslo", 1)


def test_a_replay_does_not_run_a_tool_that_a_guardrail_has_rejected():
    @agents.tool_input_guardrail
    def judge(data):
        output = agents.ToolGuardrailFunctionOutput
        return output.allow() if calls["ends"] else output.reject_content("no")

    agent = make_agent(function_tool(echo, name_override="pay", tool_input_guardrails=[judge]))
    assert (submit_run(agent, "pay:a").result(), calls["a"]) == ("got no", 0)


@pytest.mark.parametrize("storage", ["file", "memory of the attempt", "memory of the process"])
def test_a_session_gets_each_item_once(run, storage, tmp_path, provider):
    lasting = SQLiteSession("chat", tmp_path / "chat.db" if storage == "file" else ":memory:")

    async def body():
        session = SQLiteSession("chat") if storage == "memory of the attempt" else lasting
        try:
            await run(make_agent(), "hi", session=session)
            await run(make_agent(), "guarded:a", session=session)
            fail_once()
            await run(make_agent(), "hi", session=session)
            return [item.get("role") or item["type"] for item in await session.get_items()]
        finally:
            if session is not lasting:
                session.close()

    job = submit(body)
    decide(0, True)
    second = ["user", "function_call", "function_call_output", "assistant"]
    assert job.result() == ["user", "assistant", *second, "user", "assistant"]
    assert [len(request.items) for request in provider.requests] == [1, 3, 5, 7]
    lasting.close()


def test_an_interrupted_write_to_a_session_is_not_repeated(tmp_path):
    class Crashing(SQLiteSession):
        async def add_items(self, items):
            await super().add_items(items)
            fail_once()

    async def body():
        await runner.run(make_agent(), "hi", session=session)
        return [item["role"] for item in await session.get_items()]

    session = Crashing("chat", tmp_path / "chat.db")
    assert submit(body).result() == ["user", "assistant"]
    session.close()


def test_mcp_calls_are_steps(tmp_path):
    async def body():
        command = {"command": sys.executable, "args": ["-c", MCP_SERVER]}
        async with MCPServerStdio(command, name="weather", client_session_timeout_seconds=100) as server:
            agent = make_agent(mcp_servers=[server])
            return (await runner.run(agent, f"forecast:{tmp_path}/a;guarded:b;forecast:{tmp_path}/c")).final_output

    job = submit(body)
    decide(0, True)
    assert job.result() == "got rain b rain"
    assert [(tmp_path / name).read_text() for name in "ac"] == ["called"] * 2
    assert {"clerk: list tools of weather", "clerk: tool forecast"} <= set(step_names(job))


def broken_text():
    yield "Yes"
    raise ConnectionError


def test_temporary_errors_are_retried_within_the_step(api, run, provider):
    empty = {"id": "1", "choices": None, "output": None}
    text = Raw(200, b"", {"Content-Type": "text/plain"})
    replies = [refusal(429, "slow_down"), Raw(200, b""), Raw(200, empty), text, Reply(broken_text()), Reply(["No"])]
    provider.script = lambda request: replies.pop(0)
    job = submit(lambda: finish(run(make_agent(), "hi")), retries=0)
    assert (job.result(), len(provider.requests)) == ("No", 6)


async def finish(run):
    return (await run).final_output


@pytest.mark.parametrize(("code", "requests"), [("server_error", 12), ("invalid_prompt", 1)])
def test_a_stream_that_fails(provider, code, requests):
    event = b'data: {"type": "response.failed", "response": {"id": "1", "error": {"code": "%s"}}}\n\n' % code.encode()
    provider.script = lambda request: Raw(200, event, {"Content-Type": "text/event-stream"})
    with pytest.raises(JobFailed, match=code):
        submit_run(make_agent(), "hi", run_streamed).result()
    assert len(provider.requests) == requests


@pytest.mark.parametrize(("status", "code"), [(429, "insufficient_quota"), (400, "context_length_exceeded")])
def test_a_permanent_error_is_requested_once(run, provider, status, code):
    provider.script = lambda request: refusal(status, code)
    with pytest.raises(JobFailed, match=code):
        submit_run(make_agent(), "hi", run).result()
    assert len(provider.requests) == 1


def test_text_is_emitted_once_and_only_for_the_runs_own_agents(api, run):
    class Hooks(agents.RunHooks):
        async def on_llm_start(self, *arguments):
            await agents.Runner.run(Agent("scribe"), "hi")

    @function_tool
    async def delegate(text: str) -> str:
        return (await speaking.run(Agent("helper"), text)).final_output

    speaking = DurableRunner(emit_text=True)
    agent = make_agent(Agent("expert").as_tool("ask", "Ask the expert."), delegate)
    job = submit_run(agent, "ask:a delegate:b", run, using=speaking, hooks=Hooks())
    assert list(job.stream()) == ["got", " got", " got"]
    assert job.result() == "got got got"


def test_the_text_of_a_failed_request_is_withdrawn(provider):
    replies = [Reply(broken_text()), Reply(["No", "."])]
    provider.script = lambda request: replies.pop(0)
    job = submit_run(make_agent(), "hi", using=DurableRunner(emit_text=True))
    assert (job.result(), list(job.stream())) == ("No.", ["No", "."])


def test_a_stream_that_ends_early_is_retried(api, run, provider, monkeypatch):
    # The SDK expects a finish reason only of OpenAI's own servers.
    monkeypatch.setattr("agents.models.openai_chatcompletions.is_official_openai_base_url", lambda url: True)
    replies = [Reply(end_early("Yes")), Reply(["No", "."])]
    provider.script = lambda request: replies.pop(0)
    job = submit(lambda: finish(run(make_agent(), "hi", DurableRunner(emit_text=True))), retries=0)
    assert (job.result(), list(job.stream())) == ("No.", ["No", "."])


def test_a_custom_model_is_a_step(run):
    model = ScriptedModel([[assistant_message("Hello")]])
    assert (submit_run(Agent("clerk", model=model), "hi", run).result(), len(model.calls)) == ("Hello", 1)


SHELL = Agent("admin", tools=[agents.ShellTool(executor=print)])


@pytest.mark.parametrize(
    ("agent", "make_options", "reason"),
    [
        (SHELL, dict, "ShellTool"),
        (Agent("triage", handoffs=[SHELL]), dict, "'admin' .* ShellTool"),
        (SandboxAgent("coder"), dict, "sandboxes"),
        (Agent("clerk"), lambda: {"run_config": {"input_queue": agents.RunInputQueue()}}, "input_queue"),
        (Agent("clerk"), lambda: {"session": agents.OpenAIConversationsSession()}, "no conversation"),
        (
            Agent("clerk", model_settings={"reasoning": {"experimental": {"persistent": {"deadline": "24h"}}}}),
            dict,
            "persistent reasoning",
        ),
        (
            Agent("clerk"),
            lambda: {"session": agents.OpenAIResponsesCompactionSession("a", ListSession())},
            "compacts itself",
        ),
    ],
)
def test_refusals_come_before_the_run(provider, agent, make_options, reason):
    job = submit_run(agent, "hi", **make_options())
    with pytest.raises(JobFailed, match=reason):
        job.result()
    assert (provider.requests, len(job.detail().attempts)) == ([], 1)


class ListSession:
    session_id = "chat"


def test_the_refusal_of_an_agent_as_a_tool_fails_the_job(provider):
    with pytest.raises(JobFailed, match="ShellTool"):
        submit_run(make_agent(SHELL.as_tool("ask", "Ask the admin.")), "ask:a").result()
    assert len(provider.requests) == 1


def test_invalid_retries():
    with pytest.raises(InvalidRequest, match="tool_retries"):
        DurableRunner(tool_retries=-1)
