"""Runs a graph to its end, through its interrupts, its retries and the job's attempts."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import time
from collections.abc import Callable
from typing import Any, TypeVar  # A graph may have any input, state and context.

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import is_invalid_resume
from langgraph.pregel import Pregel
from langgraph.types import Command, Interrupt, StreamMode
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from blixard.agents.approvals import Listener, Request, Timeout, wait_for_answers, wait_for_answers_async
from blixard.agents.attempt import get_attempt
from blixard.agents.context_data import apply_changes, mark_skipped
from blixard.agents.runs import AmbiguousRun
from blixard.errors import StepChanged, UnsafeRun
from blixard.job.advice import add_hint
from blixard.job.calls import warn
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint
from blixard.job.units import enter_units
from blixard.langgraph.faults import Failures
from blixard.langgraph.log import Entry, RunLog
from blixard.langgraph.saver import StepSaver
from blixard.langgraph.tasks import AsyncTaskTracker, ContextRecord, TaskTracker
from blixard.langgraph.threads import RUN_MARK, Thread, has_finished

T = TypeVar("T")
Graph = Pregel[Any, Any, Any, Any]
_INTERRUPTS = "__interrupt__"
_IDENTITY_HINT = (
    "a graph's input and thread_id must be equal in every attempt, so use current_job().id as the thread_id, or draw "
    "one in a step"
)


def refuse_breakpoints() -> UnsafeRun:
    return UnsafeRun(
        "the graph has a breakpoint (interrupt_before or interrupt_after), which a resumed job would pass unasked",
        hint="call langgraph.types.interrupt() in a node instead",
    )


@dataclasses.dataclass
class GraphRun:
    """Unless ``is_async`` is set, its coroutines block instead of yielding."""

    graph: Graph
    given: Any
    config: RunnableConfig
    context: Any
    failures: Failures
    emit_text: bool
    timeout: Timeout
    on_request: Listener | None
    is_async: bool
    _answers: dict[str, Any] = dataclasses.field(default_factory=dict)
    """By the id of their interrupt, the answers that the graph may not have stored yet."""
    _rounds: int = 0
    _is_resumable: bool = False
    """Whether the graph is known to wait for exactly these answers."""

    async def run(self) -> Any:
        name, attempt = self.graph.get_name(), get_attempt()
        thread_id = self.config.get("configurable", {}).get("thread_id")
        run_id = None if thread_id is None else str(thread_id)
        digest = Fingerprint(self.given, _describe_object).digest
        run = attempt.add_run(name, run_id)
        self._caller = run.describe_caller(self.context)
        with attempt.running():
            try:
                key = await attempt.identify_run(name, run_id, lambda: digest, run, is_async=self.is_async)
            except StepChanged as error:
                add_hint(error, _IDENTITY_HINT)
                raise
            self._prepare(key, run_id or current_job().id)
            if end := await self._replay(await self._call(self._log.read)):
                return self._log.parts.load(end.values[0])
            while True:
                try:
                    with attempt.busy():
                        output, interrupts = await self._advance()
                except Exception as error:  # noqa: BLE001 -- stored, then raised
                    await self._call(self._log.fail, error)
                if not interrupts:
                    return self._log.parts.load((await self._append("end", None, output)).values[0])
                asked = [(each.id, _to_json(each.value), each.id not in self._answers) for each in interrupts]
                await self._ask(*(await self._append("interrupt", [asked, self._caller])).data)

    def _prepare(self, key: str, thread_id: str) -> None:
        self._log = RunLog(self.graph.get_name(), key)
        saver = own = self.graph.checkpointer if isinstance(self.graph.checkpointer, BaseCheckpointSaver) else None
        if saver is None or type(saver) is InMemorySaver:
            saver = StepSaver(self._log, self._name_task, saver)
        self._thread = Thread(saver, thread_id, key, is_shared=own is not None)
        self.graph = copy.copy(self.graph)
        self.graph.checkpointer = self._thread.saver
        schema = self.graph.context_schema
        if isinstance(self.context, dict) and schema and (dataclasses.is_dataclass(schema) or _is_model(schema)):
            self.context = schema(**self.context)  # LangGraph would make another one after each interrupt.
        tracker = AsyncTaskTracker if self.is_async else TaskTracker
        self._tasks = tracker(self._log, self._thread, self.failures, self.context, emit_text=self.emit_text)

    def _name_task(self, task_id: str) -> str:
        return f"node {self._tasks.nodes[task_id]}" if task_id in self._tasks.nodes else "input"

    async def _call(self, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.to_thread(function, *arguments) if self.is_async else function(*arguments)

    async def _append(self, kind: str, data: object = None, *values: object) -> Entry:
        return await self._call(self._log.append, kind, kind, data, values)

    async def _read_latest(self, namespace: str = "") -> CheckpointTuple | None:
        saver, config = self._thread.saver, self._thread.locate(namespace)
        return await saver.aget_tuple(config) if self.is_async else saver.get_tuple(config)

    async def _replay(self, entries: list[Entry]) -> Entry | None:
        """Restore the run, with its waits, before the graph continues. Return its last entry if it has ended."""
        if self._thread.is_shared and not entries:
            latest, saver = await self._read_latest(), self._thread.saver
            inherited = saver.export_thread(latest) if latest and isinstance(saver, StepSaver) else ()
            entries = [await self._append("thread", latest and latest.checkpoint["id"], *inherited)]
        for entry in entries:
            if isinstance(self._thread.saver, StepSaver):
                self._thread.saver.apply(entry)
            if entry.kind == "thread":
                self._thread.base = entry.data
            elif entry.kind == "interrupt":
                await self._ask(*entry.data)
            elif entry.kind == "resume":
                self._is_resumable = False
        end = entries[-1] if entries and entries[-1].kind == "end" else None
        records = [ContextRecord(*entry.data) for entry in entries if entry.kind == "context"]
        await self._restore_context(records, has_ended=bool(end))
        if self._log.error is not None:
            raise self._log.error
        return end

    async def _restore_context(self, records: list[ContextRecord], *, has_ended: bool) -> None:
        """Repeat the changes of the tasks that have finished or been interrupted, including their subgraphs'."""
        last = {record.unit: record for record in records}
        self._tasks.changed.update(last)
        self._tasks.interruptions.update(record.path for record in records if record.is_interrupted)
        finished = [record for record in records if record is last[record.unit]]
        if not has_ended:
            latest = {each: await self._read_latest(each) for each in {record.namespace for record in finished}}
            finished = [
                each
                for each in finished
                if each.is_interrupted or has_finished(each.path, each.step, latest[each.namespace])
            ]
        mark_skipped(record.unit for record in finished)
        tokens = {record.token for record in finished}
        for record in finished:
            if tokens.isdisjoint(record.ancestors):
                apply_changes(self.context, record.changes, f"{self.graph.get_name()}: node {record.node}")

    async def _ask(self, asked: list[Any], caller: str | None) -> None:
        """Wait for the new ones among the graph's interrupts. The round is part of an ID, so each is used once."""
        if caller != self._caller:
            message = f"a run of {self.graph.get_name()!r} with another context or task has asked for this answer"
            raise AmbiguousRun(message, field="config", hint="give each run a thread_id that no attempt changes")
        self._rounds += 1
        new = {interrupt: value for interrupt, value, is_new in asked if is_new}
        self._answers = {interrupt: self._answers[interrupt] for interrupt, _, is_new in asked if not is_new}
        requests = [Request((self._thread.key, self._rounds, interrupt), value) for interrupt, value in new.items()]
        label = f"{self.graph.get_name()}: ask"
        if requests and self.is_async:
            answers = await wait_for_answers_async(label, requests, timeout=self.timeout, on_request=self.on_request)
        else:
            answers = requests and wait_for_answers(label, requests, timeout=self.timeout, on_request=self.on_request)
        self._answers.update(zip(new, answers, strict=True))
        self._is_resumable = True

    async def _advance(self) -> tuple[Any, list[Interrupt]]:
        """Run the graph until it ends or is interrupted."""
        while True:
            has_begun = self._thread.check(await self._read_latest())
            if self._rounds and not has_begun and self.given is not None:
                raise self._thread.make_loss_error()
            given = None if has_begun else self.given
            # LangGraph may give a repeated answer to a node's next interrupt. So after a failure, the graph first
            # runs without answers, and shows which ones it still needs.
            is_resuming, self._is_resumable = self._is_resumable, False
            if is_resuming:
                await self._append("resume")
                given = Command(resume=dict(self._answers))
            try:
                outcome = await self._invoke(given, is_first=not (has_begun or self._rounds))
            except Exception as error:  # noqa: BLE001 -- raised again unless it is retried
                await self._recover(error, is_resuming=is_resuming)
            else:
                if is_resuming:
                    self._answers = {}
                return outcome

    async def _recover(self, error: Exception, *, is_resuming: bool) -> None:
        if is_resuming and is_invalid_resume(error):
            warn(f"an answer does not fit its interrupt's response_schema, so the graph asks again: {error}")
            self._answers = {}
            return
        if isinstance(error, AttributeError) and error.name == "_put_checkpoint_fut":
            message = 'LangGraph cannot run a subgraph with checkpointer=False under durability="sync"'
            hint = 'compile the subgraph without that argument, or invoke it with durability="exit"'
            raise UnsafeRun(message, hint=hint) from error
        seconds = self.failures.plan_retry(self.graph.get_name(), error)
        if self.is_async:
            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)  # noqa: ASYNC251 -- no loop runs

    async def _invoke(self, given: Any, *, is_first: bool) -> tuple[Any, list[Interrupt]]:
        ours: RunnableConfig = {"callbacks": [self._tasks], "metadata": {RUN_MARK: self._thread.key}}
        config = merge_configs(self.config, ours)
        config["configurable"] = {**config.get("configurable", {}), "thread_id": self._thread.id}
        if not is_first:
            config["configurable"].pop("checkpoint_id", None)
        modes: list[StreamMode] = ["values", "updates"]
        if self.emit_text:
            modes.append("messages")  # It makes the models stream.
        options: dict[str, Any] = {"stream_mode": modes, "output_keys": self.graph.output_channels}
        outcome = _Outcome()
        with enter_units(self._tasks.find_current):
            if self.is_async:
                async for chunk in self.graph.astream(
                    given, config, context=self.context, durability="sync", **options
                ):
                    outcome.add(chunk)
            else:
                for chunk in self.graph.stream(given, config, context=self.context, durability="sync", **options):
                    outcome.add(chunk)
        if outcome.has_breakpoint:
            raise refuse_breakpoints()
        return outcome.output, list(outcome.interrupts.values())


class _Outcome:
    def __init__(self) -> None:
        self.output: Any = None
        self.interrupts: dict[str, Interrupt] = {}
        self.has_breakpoint = False

    def add(self, chunk: Any) -> None:
        mode, value = chunk
        if mode == "values":
            self.output = value
        elif mode == "updates" and isinstance(value, dict) and _INTERRUPTS in value:
            self.interrupts.update((each.id, each) for each in value[_INTERRUPTS])
            self.has_breakpoint = self.has_breakpoint or not value[_INTERRUPTS]


def _is_model(schema: object) -> bool:
    return isinstance(schema, type) and issubclass(schema, BaseModel)


def _describe_object(value: object) -> object:
    """Leave out the id of a message, which LangGraph draws."""
    if isinstance(value, BaseMessage):
        return value.content
    return vars(value) if isinstance(value, BaseModel) else ""


def _to_json(value: object) -> object:
    return to_jsonable_python(value, bytes_mode="base64", inf_nan_mode="strings", fallback=repr)
