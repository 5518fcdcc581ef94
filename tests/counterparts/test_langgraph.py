"""The rules of ``blixard.langgraph``, on the real queue in memory. A job's retry stands in for a crash."""

import asyncio
import contextlib
import dataclasses
import datetime as dt
import enum
import operator
import re
import sqlite3
import subprocess
import sys
import threading
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ModelFallbackMiddleware
from langchain.tools import ToolRuntime, tool
from langchain_core.documents import Document
from langchain_core.exceptions import ContextOverflowError, ModelRateLimitError
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.runtime import get_runtime
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel, Field, create_model, field_validator

import blixard
from blixard.agents import answer, list_requests
from blixard.errors import JobFailed, StepChanged
from blixard.job.steps import Steps
from blixard.langgraph import run, run_async
from blixard.langgraph.log import RunLog
from blixard.langgraph.saver import StepSaver
from blixard.langgraph.values import decode, encode
from blixard.sdk.installed.plain_classes import INSTALLED_PACKAGES
from blixard.testing import inline
from tests.support.scripted_chat import ScriptedChat, follow_prompt

app = blixard.App("graphs")
bodies = []
calls = Counter()
THREAD = {"configurable": {"thread_id": "chat"}}


@app.job(retries=1)
def blocking():
    return bodies[-1]()


@app.job(retries=1)
async def asynchronous():
    return await bodies[-1]()


@app.job(workflow=True)
def workflow():
    return bodies[-1]()


@pytest.fixture(autouse=True)
def jobs(monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")
    calls.clear()
    with inline(app, replay=True, time_out_waits=True) as jobs:
        yield jobs


def submit(body, function=blocking, **options):
    bodies.append(body)
    return function.options(**options).submit()


@dataclasses.dataclass
class Runner:
    """Submits a job that runs a graph. Each attempt gets a new checkpointer, as it would in a new process."""

    is_async: bool
    saver: str
    path: str

    def open(self):
        if self.saver == "sqlite":
            return (AsyncSqliteSaver if self.is_async else SqliteSaver).from_conn_string(self.path)
        return contextlib.nullcontext(InMemorySaver() if self.saver == "memory" else None)

    def __call__(self, build, given, then=lambda output: output["done"], *, make_context=lambda: None, **options):
        def body():
            with self.open() as saver:
                return then(run(build(checkpointer=saver), given, THREAD, context=make_context(), **options))

        async def async_body():
            async with self.open() as saver:
                return then(
                    await run_async(build(checkpointer=saver), given, THREAD, context=make_context(), **options)
                )

        return submit(async_body, asynchronous) if self.is_async else submit(body)


def make_runner(request, tmp_path):
    mode, saver = request.param.split("-")
    return Runner(mode == "async", saver, str(tmp_path / "threads.db"))


@pytest.fixture(params=["sync-none", "async-none", "sync-sqlite", "async-sqlite", "sync-memory"])
def start(request, tmp_path):
    return make_runner(request, tmp_path)


@pytest.fixture(params=["sync-sqlite", "async-sqlite"])
def start_stored(request, tmp_path):
    return make_runner(request, tmp_path)


@pytest.fixture(params=["sync-none", "async-none"])
def start_plain(request, tmp_path):
    return make_runner(request, tmp_path)


class State(TypedDict):
    done: Annotated[list, operator.add]


def make_node(name, action=None):
    def node(_state):
        calls[name] += 1
        return {"done": [name if action is None else action()]}

    return name, node


def chain(*nodes):
    """Return the ``compile`` of a graph that runs these in order."""
    return StateGraph(State).add_sequence(nodes).add_edge(START, nodes[0][0]).compile


def fan_out(*nodes):
    graph = StateGraph(State)
    for name, node in nodes:
        graph.add_node(name, node).add_edge(START, name)
    return graph.compile


def fail_first_attempt(result="recovered"):
    if blixard.current_job().attempt == 1:
        raise OSError("crash")
    return result


def respond(messages):
    calls["model"] += 1
    return follow_prompt(messages)


@tool
def echo(text: str) -> str:
    """Return the text."""
    calls[text] += 1
    return text


@tool
def crash(text: str) -> str:
    """Fail once."""
    return fail_first_attempt(text)


def make_agent(*tools, model=None, **options):
    def build(checkpointer=None):
        chat = model or ScriptedChat(respond=respond)
        return create_agent(chat, [echo, crash, *tools], name="agent", checkpointer=checkpointer, **options)

    return build


def prompt(text):
    return {"messages": [HumanMessage(text)]}


def last_text(output):
    return output["messages"][-1].content.strip()


def list_values(job):
    return [request["value"] for request in list_requests(job)]


def answer_first(job, value):
    request_id = list_requests(job)[0]["id"]
    answer(request_id, value, client=app.client)
    return request_id


def test_importing_blixard_leaves_out_langgraph():
    code = "import sys, blixard, blixard.testing; assert not {'langgraph', 'langchain_core'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_conformance_suite():
    @checkpointer_test(name="Blixard")
    async def make_saver():
        calls["savers"] += 1
        yield StepSaver(RunLog("suite", str(calls["savers"])), str)

    async def body():
        results = (await validate(make_saver)).results.values()
        return sum(each.tests_passed for each in results), [failure for each in results for failure in each.failures]

    assert list(submit(body, asynchronous).result()) == [58, []]


def test_outside_a_job():
    graph = make_agent()()
    assert last_text(run(graph, prompt("echo:a"))) == last_text(asyncio.run(run_async(graph, prompt("echo:a")))) == "a"


def test_step_names(start_plain):
    job = start_plain(make_agent(), prompt("echo:a"), last_text)
    assert Counter(step.name.partition(" [")[0] for step in job.detail().steps) == {
        "agent: start": 1,
        "agent: input": 1,
        "agent: node model": 2,
        "agent: node tools": 1,
        "agent: checkpoint": 5,
        "agent: end": 1,
    }


def test_only_unfinished_nodes_repeat(start):
    subgraph = chain(make_node("inner"), make_node("failing", fail_first_attempt))()
    build = chain(make_node("first"), ("sub", lambda _: subgraph.invoke({"done": []})))
    assert start(build, {"done": []}).result() == ["first", "inner", "recovered"]
    assert calls == {"first": 1, "inner": 1, "failing": 2}


def test_finished_run_is_not_repeated(start):
    job = start(make_agent(), prompt("echo:a; echo:b"), lambda output: fail_first_attempt(last_text(output)))
    assert (job.result(), calls) == ("a b", {"model": 3, "a": 1, "b": 1})


def test_functional_api(start_plain):
    @task
    def double(number):
        calls[number] += 1
        return 2 * number

    def main(numbers):
        doubled = [future.result() for future in map(double, numbers)]
        return fail_first_attempt(sum(doubled)) + interrupt("how much more?")

    job = start_plain(lambda checkpointer: entrypoint(checkpointer)(main), [1, 2], int)
    answer_first(job, 10)
    assert (job.result(), calls) == (16, {1: 1, 2: 1})


def test_steps_in_a_loop_of_nodes_keep_their_own_results(start):
    def count():
        number = blixard.current_job().step("count", lambda: calls.update(["step"]) or calls["step"])
        return fail_first_attempt(number) if number == 2 else number

    job = start(chain(*(make_node(name, count) for name in "abc")), {"done": []})
    assert (job.result(), calls["step"]) == ([1, 2, 3], 3)


def test_each_message_is_stored_once(monkeypatch):
    stored, step = [], Steps.step

    def record(*arguments):
        stored.append(str(result := step(*arguments)))
        return result

    @tool
    def shout(text: str) -> str:
        """Return a text that is not in the request."""
        return f"RESULT {text}."

    monkeypatch.setattr(Steps, "step", record)
    turns = [[{"name": "shout", "args": {"text": str(turn)}, "id": str(turn)}] for turn in range(100)] + [[]]
    model = ScriptedChat(respond=lambda seen: AIMessage(f"ANSWER {len(seen) // 2}.", tool_calls=turns[len(seen) // 2]))
    job = submit(lambda: last_text(run(make_agent(shout, model=model)(), prompt("QUESTION"))))
    assert job.result() == "ANSWER 100."
    history = "".join(stored)
    texts = ["QUESTION", *(f"{kind} {turn}." for kind in ("ANSWER", "RESULT") for turn in range(100))]
    assert {history.count(text) for text in texts} == {1}
    assert len("".join(stored[-50:])) < 1.2 * len("".join(stored[20:70]))


class Color(enum.StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    ends: tuple


class Order(BaseModel, extra="allow"):
    cents: int = Field(alias="euros")
    details: Any = None

    @field_validator("cents")
    @classmethod
    def convert(cls, euros):
        return 100 * euros


VALUES = [
    *((1, (2,)), {("order", 7)}, frozenset([(1,)]), {(1, 2): 3, 4: 5, "4": 6}, deque([(1,)], 2)),
    *(Counter("aab"), defaultdict(list, a=[1]), OrderedDict(a=1), 2**70, 1j, float("inf"), 1.0, b"\xff", "\udc80"),
    *(Decimal("1.10"), dt.datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), uuid.UUID(int=1), Color.RED),
    *(Line((Point(1, 2),)), Order(euros=1, details=Line(()), note=(1,)), Document("text", metadata={"span": (1, 2)})),
    *(ToolMessage("", tool_call_id="1", artifact={(1,)}), Send("a", (1,), timeout=5), {"nested": [Counter("a")]}),
]


@pytest.fixture(params=[False, True], ids=["bundled", "installed"])
def is_installed(request):
    INSTALLED_PACKAGES.update(["shop"] if request.param else [])
    yield request.param
    INSTALLED_PACKAGES.clear()


@pytest.mark.usefixtures("is_installed")
def test_values_arrive_equal(start_plain):
    def compare(state):
        interrupt("?")
        return {"done": [state["done"] == [VALUES]]}

    job = start_plain(chain(make_node("a", lambda: VALUES), ("b", compare)), {"done": []}, repr)
    answer_first(job, "yes")
    assert job.result() == repr({"done": [VALUES, True]})


def test_only_a_bundled_job_uses_pickle(start_plain, is_installed):
    pattern = re.compile("a")
    job = start_plain(chain(make_node("a", lambda: pattern), make_node("b", fail_first_attempt)), {"done": []}, repr)
    if is_installed:
        with pytest.raises(JobFailed, match=r"ValueRefused.*node a.*Pattern"):
            job.result()
    else:
        assert job.result() == repr({"done": [pattern, "recovered"]})
    assert calls["a"] == 1


@pytest.mark.parametrize("is_installed", [True], indirect=True)
@pytest.mark.usefixtures("is_installed")
def test_installed_app_builds_only_its_own_objects():
    mark = pytest.mark.usefixtures.mark
    INSTALLED_PACKAGES.add("_pytest")  # as if the app were this package, in site-packages
    stored = encode(mark)
    assert decode(stored) == mark
    INSTALLED_PACKAGES.remove("_pytest")
    for form in (stored, ["pickle", "N."]):
        with pytest.raises(StepChanged, match="cannot load"):
            decode(form)


def test_new_fields_get_their_defaults(monkeypatch):
    stored = encode([Order(euros=1), Line(())])
    order = create_model("Order", __base__=Order, __module__=__name__, tags=(list, Field(default_factory=list)))
    line = dataclasses.make_dataclass("Line", ["ends", ("width", int, 1)], slots=True, module=__name__)
    monkeypatch.setitem(globals(), "Order", order)
    monkeypatch.setitem(globals(), "Line", line)
    assert decode(stored) == [order(euros=1), line(())]


def test_value_of_a_local_class_is_refused(start_plain):
    @dataclasses.dataclass
    class Local:
        pass

    with pytest.raises(JobFailed, match=r"ValueRefused.*node a.*Local"):
        start_plain(chain(make_node("a", Local), make_node("b")), {"done": []}, repr).result()
    assert calls == {"a": 1}


def test_result_that_is_too_large_is_computed_once(start_plain):
    with pytest.raises(JobFailed, match=r"LimitExceeded.*node large.*MAX_STEP_BYTES"):
        start_plain(chain(make_node("large", lambda: "x" * 17 * 2**20)), {"done": []}).result()
    assert calls == {"large": 1}


def test_secret_is_not_stored():
    app.client.secrets.set("TOKEN", "a-very-secret-value")
    job = submit(lambda: bool(run(chain(make_node("a"))(), {"done": ["a-very-secret-value"]})), secrets=["TOKEN"])
    with pytest.raises(JobFailed, match="secret"):
        job.result()


@pytest.mark.parametrize("is_nested", [False, True])
def test_each_interrupt_has_its_own_answer(start, is_nested):
    """The failure comes after LangGraph has stored the first answer, and before the node asks again."""

    def ask_twice():
        first = interrupt("first?")
        if not calls["failed"]:
            calls["failed"] += 1
            raise OSError("crash")
        return [first, interrupt("second?")]

    build = chain(make_node("ask", ask_twice), make_node("later", lambda: interrupt("first?")))
    job = start(chain(("sub", build())) if is_nested else build, {"done": []})
    for question, value in [("first?", "one"), ("second?", "two"), ("first?", None)]:
        assert list_values(job) == [question]
        request_id = answer_first(job, value)
        if value is not None:
            answer(request_id, "again", client=app.client)
    assert (job.result(), list_requests(job)) == ([["one", "two"], None], [])


def test_answer_survives_a_failure_before_the_node_takes_it(start):
    def ask():
        if calls["ask"] == 2:
            raise OSError("crash")
        return interrupt("sure?")

    asked = []
    job = start(chain(make_node("ask", ask)), {"done": []}, on_request=asked.append)
    request_id = answer_first(job, "yes")
    assert (job.result(), asked) == (["yes"], [{"id": request_id, "value": "sure?"}])


def test_parallel_interrupts(start):
    job = start(fan_out(*(make_node(name, lambda name=name: interrupt(name)) for name in "ab")), {"done": []})
    ids = {request["value"]: request["id"] for request in list_requests(job)}
    answer(ids["b"], "for b", client=app.client)
    assert list_values(job) == ["a"]
    answer(ids["a"], "for a", client=app.client)
    assert (job.result(), calls) == (["for a", "for b"], {"a": 2, "b": 2})


def test_answer_that_does_not_fit_the_schema_is_requested_again(start):
    job = start(chain(make_node("ask", lambda: interrupt("how many?", response_schema=int))), {"done": []})
    assert answer_first(job, "many") != answer_first(job, 3)
    assert job.result() == [3]


def test_approvals_of_an_agent(start):
    middleware = [HumanInTheLoopMiddleware({"echo": True})]
    job = start(make_agent(middleware=middleware), prompt("echo:a; echo:b"), last_text)
    answer_first(job, {"decisions": [{"type": "approve"}]})
    assert list_values(job)[0]["action_requests"][0]["args"] == {"text": "b"}
    answer_first(job, {"decisions": [{"type": "reject", "message": "never"}]})
    assert job.result().endswith("never")
    assert calls == {"model": 3, "a": 1}


def test_approval_times_out(start_plain):
    with pytest.raises(JobFailed, match="WaitTimedOut"):
        start_plain(chain(make_node("ask", lambda: interrupt("?"))), {"done": []}, approval_timeout=60).result()


def test_concurrent_runs_keep_their_answers():
    async def body():
        graph = chain(("ask", lambda state: {"done": [interrupt(state["done"][0])]}))()
        return [output["done"] for output in await asyncio.gather(*(run_async(graph, {"done": [n]}) for n in "ab"))]

    job = submit(body, asynchronous)
    for request in reversed(list_requests(job)):
        answer(request["id"], request["value"].upper(), client=app.client)
    assert job.result() == [["a", "A"], ["b", "B"]]


def test_answer_is_not_given_to_an_equal_run_with_another_context():
    async def body():
        graph = chain(make_node("ask", lambda: interrupt("?")))()
        await asyncio.create_task(run_async(graph, {"done": []}, context={"user": blixard.current_job().attempt}))

    job = submit(body, asynchronous)
    answer_first(job, "yes")
    with pytest.raises(JobFailed, match="AmbiguousRun"):
        job.result()
    assert calls["ask"] == 1


def test_thread_outlives_its_job(start_stored):
    assert start_stored(make_agent(), prompt("echo:a"), last_text).result() == "a"
    assert start_stored(make_agent(), prompt("crash:b"), last_text).result() == "a b"
    assert calls == {"model": 4, "a": 1}


def test_thread_in_memory_is_restored_for_the_next_run():
    def body():
        graph = make_agent()(InMemorySaver())
        for text in ("echo:a", "crash:b"):
            run(graph, prompt(text), THREAD)
        return last_text(graph.get_state(THREAD).values)

    assert (submit(body).result(), calls) == ("a b", {"model": 4, "a": 1})


class Chat(TypedDict):
    done: Annotated[list, operator.add]
    name: str
    notes: Annotated[list, DeltaChannel(lambda notes, writes: [*notes, *writes], snapshot_frequency=3)]


def test_thread_in_memory_keeps_what_earlier_jobs_have_stored():
    def greet(state):
        return {"done": [interrupt("?"), state["name"], state["notes"]] if state["done"] else []}

    def count(state):
        return {"done": [len(state["done"])]}

    def counted(_state):
        return {"done": counter.invoke({"done": []})["done"][-1:]}

    counter = chain(("count", count))(checkpointer=True)
    build = StateGraph(Chat).add_sequence([greet, counted]).add_edge(START, "greet").compile
    savers = [InMemorySaver()]
    build(savers[0]).invoke({"name": "Ann", "notes": 0}, THREAD)
    for note in range(1, 5):
        build(savers[0]).update_state(THREAD, {"notes": note}, as_node="counted")
    job = submit(lambda: run(build(savers[-1]), {"done": []}, THREAD)["done"])
    savers.append(InMemorySaver())
    answer_first(job, "yes")
    assert job.result() == [0, "yes", "Ann", [0, 1, 2, 3, 4], 1]


@pytest.mark.parametrize("is_async", [False, True])
def test_thread_id_that_changes_names_the_remedy(is_async):
    def body():
        graph = chain(make_node("ask", lambda: interrupt("?")))(InMemorySaver())
        return (run_async if is_async else run)(graph, {"done": []}, {"configurable": {"thread_id": uuid.uuid4()}})

    job = submit(body, asynchronous if is_async else blocking)
    answer_first(job, "yes")
    with pytest.raises(JobFailed, match=r"(?s)StepChanged.*thread_id.*current_job\(\)\.id"):
        job.result()


def advance_thread(path):
    """Run another graph on the thread, without the context of a job or node."""
    with SqliteSaver.from_conn_string(path) as saver:
        other = threading.Thread(target=chain(make_node("other"))(saver).invoke, args=({"done": []}, THREAD))
        other.start()
        other.join()


def test_thread_that_advances_during_a_wait(start_stored):
    job = start_stored(chain(make_node("ask", lambda: interrupt("?"))), {"done": []})
    advance_thread(start_stored.path)
    answer_first(job, "yes")
    with pytest.raises(JobFailed, match="another run has advanced the thread 'chat'"):
        job.result()
    assert calls["ask"] == 1


def test_thread_that_advances_during_a_node(start_stored):
    job = start_stored(chain(make_node("a", lambda: advance_thread(start_stored.path)), make_node("b")), {"done": []})
    with pytest.raises(JobFailed, match="another run has advanced"):
        job.result()
    assert calls == {"a": 1, "other": 1}


def test_thread_may_advance_after_the_run(start_stored):
    def then(output):
        advance_thread(start_stored.path)
        return fail_first_attempt(output["done"])

    assert start_stored(chain(make_node("a")), {"done": []}, then).result() == ["a"]


def test_lost_thread(start_stored):
    job = start_stored(chain(make_node("ask", lambda: interrupt("?"))), {"done": []})
    with contextlib.closing(sqlite3.connect(start_stored.path)) as database:
        SqliteSaver(database).delete_thread("chat")
    answer_first(job, "yes")
    with pytest.raises(JobFailed, match="has lost the thread"):
        job.result()


def test_thread_that_was_interrupted_elsewhere(start_stored):
    build = chain(make_node("ask", lambda: [interrupt("first?"), interrupt("second?")]))
    with SqliteSaver.from_conn_string(start_stored.path) as saver:
        build(saver).invoke({"done": []}, THREAD)
    job = start_stored(build, None)
    answer_first(job, 1)
    answer_first(job, 2)
    assert job.result() == [[1, 2]]


@pytest.mark.parametrize(
    ("body", "function", "message"),
    [
        (lambda: run(chain(make_node("a"))(), {}), workflow, "cannot run in a workflow"),
        (lambda: run(chain(make_node("a"))(), Command(resume=1)), blocking, "cannot be a Command"),
        (lambda: run(chain(make_node("a"))(InMemorySaver()), {}), blocking, "needs a thread"),
        (lambda: run(chain(make_node("a"))(interrupt_after=["a"]), {}), blocking, "has a breakpoint"),
        (lambda: run(chain(("sub", chain(make_node("a"))(interrupt_after="*")))(), {}), blocking, "has a breakpoint"),
        (lambda: run(chain(make_node("a"))(), {}, model_retries=-1), blocking, "model_retries must be"),
    ],
)
def test_refused_before_the_start(body, function, message):
    with pytest.raises(JobFailed, match=message):
        submit(body, function).result()
    assert not calls


def test_subgraph_without_checkpoints_names_the_remedy(start_plain):
    with pytest.raises(JobFailed, match="cannot run a subgraph with checkpointer=False"):
        start_plain(chain(("sub", chain(make_node("a"))(checkpointer=False))), {"done": []}).result()
    assert not calls


def test_node_cannot_wait_for_a_signal(start_plain):
    with pytest.raises(JobFailed, match="a graph's node cannot suspend its job"):
        start_plain(chain(make_node("a", lambda: blixard.current_job().wait_for("yes"))), {"done": []}).result()


def make_failing_model(*errors):
    """Its second request raises these errors."""
    remaining = list(errors)

    def fail(messages):
        message = respond(messages)
        if len(messages) > 1 and remaining:
            raise remaining.pop(0)
        return message

    return ScriptedChat(respond=fail)


def test_temporary_error_repeats_only_its_node_within_a_subgraph(start):
    agent = make_agent(model=make_failing_model(ModelRateLimitError(), ModelRateLimitError()))()
    job = start(chain(make_node("outer", lambda: last_text(run(agent, prompt("echo:a"))))), {"done": []})
    assert (job.result(), job.detail().attempt, calls["model"], calls["a"]) == (["a"], 1, 4, 1)


def test_retries_are_limited(start_plain):
    model = make_failing_model(*(ModelRateLimitError() for _ in range(10)))
    with pytest.raises(JobFailed, match="ModelRateLimitError"):
        start_plain(make_agent(model=model), prompt("echo:a"), model_retries=2).result()
    assert calls["model"] == 1 + 2 * 3


def test_permanent_error_is_requested_once(start_plain):
    with pytest.raises(JobFailed, match="ContextOverflowError"):
        start_plain(make_agent(model=make_failing_model(ContextOverflowError())), prompt("echo:a")).result()
    assert calls["model"] == 2


def test_handled_error_is_replayed():
    agent = make_agent(model=make_failing_model(ContextOverflowError()))()

    def body():
        with pytest.raises(ContextOverflowError):
            run(agent, prompt("echo:a"))
        blixard.current_job().sleep(60)

    submit(body).result()
    assert calls["model"] == 2


def test_temporary_error_does_not_cancel_other_nodes():
    has_failed = asyncio.Event()

    async def ask(_state):
        try:
            await model.ainvoke([HumanMessage("echo:a"), AIMessage("")])
        finally:
            has_failed.set()

    async def slow(_state):
        calls["slow"] += 1
        await has_failed.wait()
        for _ in range(200):
            await asyncio.to_thread(int)

    model = make_failing_model(ModelRateLimitError())
    submit(lambda: run_async(fan_out(("ask", ask), ("slow", slow))(), {"done": []}), asynchronous).result()
    assert calls == {"model": 2, "slow": 1}


@pytest.mark.parametrize(("tool_retries", "attempts"), [(0, 2), (1, 1)])
def test_tool_retries(start_plain, tool_retries, attempts):
    @tool
    def flaky(text: str) -> str:
        """Fail once."""
        calls["flaky"] += 1
        return str(1 / (calls["flaky"] - 1))

    job = start_plain(make_agent(flaky), prompt("flaky:a"), last_text, tool_retries=tool_retries)
    assert (job.result(), job.detail().attempt) == ("1.0", attempts)


@dataclasses.dataclass
class Shop:
    basket: list[str] = dataclasses.field(default_factory=list)
    lock: object = dataclasses.field(default_factory=threading.Lock)


@tool
def add(text: str, runtime: ToolRuntime[Shop]) -> str:
    """Add an item. One of them makes the first attempt fail afterwards."""
    runtime.context.basket.append(text)
    return fail_first_attempt(text) if text == "fragile" else text


@pytest.mark.parametrize("is_nested", [False, True])
def test_changes_of_the_context_are_replayed(start, is_nested):
    shops = []

    def make_shop():
        shops.append(Shop())
        return shops[-1]

    def then(_output):
        blixard.current_job().sleep(60)
        return shops[-1].basket

    given, build = prompt("add:tea; add:fragile; add:milk"), make_agent(add, context_schema=Shop)
    if is_nested:
        agent = build()
        given, build = {"done": []}, chain(make_node("outer", lambda text=given: last_text(agent.invoke(text))))
    assert start(build, given, then, make_context=make_shop).result() == ["tea", "fragile", "milk"]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_overlapping_changes_fail_only_a_replay(start_plain, monkeypatch, is_interrupted):
    barrier, has_written, put_writes = threading.Barrier(2), threading.Event(), StepSaver.put_writes

    def report(saver, config, writes, *arguments, **options):
        put_writes(saver, config, writes, *arguments, **options)
        if ("done", ["peer"]) in writes:
            has_written.set()

    def work(name):
        basket = get_runtime().context.basket
        if is_interrupted:
            basket.append(name)
            interrupt(name)
        barrier.wait()
        basket.append(name)
        barrier.wait()
        if name == "crash" and has_written.wait(30):
            raise OSError("crash")
        return name

    def start(*names):
        build = fan_out(*(make_node(name, lambda name=name: work(name)) for name in names))
        job = start_plain(build, {"done": []}, make_context=Shop)
        for _ in list_requests(job):
            answer_first(job, "yes")
        return job

    monkeypatch.setattr(StepSaver, "put_writes", report)
    assert start("a", "b").result() == ["a", "b"]
    with pytest.raises(JobFailed, match="overlapped"):
        start("peer", "crash").result()


@pytest.mark.parametrize("is_nested", [False, True])
def test_changes_beside_an_interrupt_are_replayed(start, is_nested):
    barrier, shops = threading.Barrier(2), []

    def make_shop():
        shops.append(Shop())
        return shops[-1]

    @tool
    def meet(text: str, runtime: ToolRuntime[Shop]) -> str:
        """Change the context while the other call is running, which then asks twice."""
        if len(shops) == 1:
            barrier.wait()
            runtime.context.basket.extend(["tea"] if text == "tea" else [])
            barrier.wait()
        if text == "ask":
            runtime.context.basket.extend([interrupt("first?"), interrupt("second?")])
        return text

    given, build = prompt("meet:tea meet:ask"), make_agent(meet, context_schema=Shop)
    if is_nested:
        agent = build()
        given, build = {"done": []}, chain(make_node("outer", lambda text=given: last_text(agent.invoke(text))))
    job = start(build, given, lambda _: shops[-1].basket, make_context=make_shop)
    answer_first(job, "milk")
    answer_first(job, "rice")
    assert job.result() == ["tea", "milk", "rice"]


@pytest.mark.parametrize("start_plain", ["async-none"], indirect=True)
def test_changes_beside_a_retried_tool_are_replayed(start_plain):
    barrier, shops = threading.Barrier(2), []

    @tool
    def meet(text: str, runtime: ToolRuntime[Shop]) -> str:
        """Change the context while the other call is running, which then fails once."""
        calls[text] += 1
        if calls[text] == 1:
            barrier.wait()
            runtime.context.basket.extend(["tea"] if text == "tea" else [])
            barrier.wait()
        return text if text == "tea" else str(1 / (calls[text] - 1))

    job = start_plain(
        make_agent(meet, context_schema=Shop),
        prompt("meet:tea meet:flaky"),
        lambda _: fail_first_attempt(shops[-1].basket),
        make_context=lambda: shops.append(Shop()) or shops[-1],
        tool_retries=1,
    )
    assert job.result() == ["tea"]


def test_changes_before_an_interrupt_stay_as_they_do_outside_a_job(start_plain):
    def ask():
        basket = get_runtime().context.basket
        basket.append("before")
        return [*basket, interrupt("?")]

    build, shop = chain(make_node("ask", ask)), Shop()
    graph = build(InMemorySaver())
    graph.invoke({"done": []}, THREAD, context=shop)
    job = start_plain(build, {"done": []}, make_context=Shop)
    answer_first(job, "yes")
    assert job.result() == graph.invoke(Command(resume="yes"), THREAD, context=shop)["done"]


def test_text_of_finished_nodes_stays(start):
    @tool
    def delegate(text: str) -> str:
        """Let another agent work, and say so."""
        blixard.current_job().emit("delegating ")
        return last_text(make_agent()().invoke(prompt(f"crash:{text}")))

    job = start(make_agent(delegate), prompt("echo:a; delegate:b"), last_text, emit_text=True)
    assert (job.result(), "".join(job.stream())) == ("a b", "turn 1 turn 2 delegating a b ")


def test_values_and_status_of_nodes_stay(start_plain):
    def work(name):
        job = blixard.current_job()
        job.emit(name)
        job.step("work", job.emit, f"step of {name}")
        job.publish("status", name)
        return fail_first_attempt() if name == "b" else name

    job = start_plain(chain(*(make_node(name, lambda name=name: work(name)) for name in "abc")), {"done": []})
    assert list(job.stream()) == [value for name in "abc" for value in (name, f"step of {name}")]
    assert job.published("status") == "c"


def test_text_is_emitted_only_when_asked(start_plain):
    assert list(start_plain(make_agent(), prompt("echo:a"), last_text).stream()) == []


def test_text_of_a_model_that_does_not_stream(start_plain):
    job = start_plain(make_agent(model=ScriptedChat(disable_streaming=True)), prompt("echo:a"), bool, emit_text=True)
    assert list(job.stream()) == ["turn 1", "a"]


def test_text_of_a_failed_call_is_withdrawn(start_plain):
    broken = ScriptedChat(respond=lambda _: AIMessage("wrong words"), after_word=lambda _: 1 / 0)
    build = make_agent(model=broken, middleware=[ModelFallbackMiddleware(ScriptedChat())])
    assert "".join(start_plain(build, prompt("echo:a"), bool, emit_text=True).stream()) == "turn 1 a "


@pytest.mark.filterwarnings("ignore:`durability` has no effect")
@pytest.mark.parametrize(("checkpointer", "durability"), [(None, None), (False, "exit")])
def test_text_of_a_subgraph_appears_once(start_plain, checkpointer, durability):
    agent = make_agent()(checkpointer)
    build = chain(make_node("outer", lambda: last_text(agent.invoke(prompt("echo:a; crash:b"), durability=durability))))
    assert "".join(start_plain(build, {"done": []}, emit_text=True).stream()) == "turn 1 turn 2 a b "
