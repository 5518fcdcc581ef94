"""Follows the nodes of a graph and its subgraphs through LangChain's callbacks."""

from __future__ import annotations

import asyncio
import secrets
import threading
import time
from collections import Counter
from typing import Any, NamedTuple  # Callbacks get any input and output.
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.outputs import LLMResult
from langgraph.config import get_config
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand, is_invalid_resume

from blixard.agents.attempt import POLL_SECONDS
from blixard.agents.context_data import ContextWatch
from blixard.job.current import current_job
from blixard.langgraph.faults import Failures, find_missing_answer
from blixard.langgraph.log import RunLog
from blixard.langgraph.threads import Thread

MAX_PEER_WAIT_SECONDS = 120
"""How long a failed node waits for the others. It is limited, because one of them might be waiting for this one."""


class Task:
    """One execution of a node that a later attempt skips once it has finished."""

    def __init__(
        self, run_id: UUID, metadata: dict[str, Any], parent: Task | None, context: object, interruptions: Counter[str]
    ) -> None:
        self.run_id = run_id
        self.location: str = metadata["langgraph_checkpoint_ns"]
        self.namespace, self.path = _split_location(self.location)
        """The namespace of its graph's checkpoints, and LangGraph's id of the task, which every attempt shares."""
        self.node: str = metadata["langgraph_node"]
        self.step: int = metadata["langgraph_step"]
        self.unit = f"{self.path}/{interruptions[self.path]}"
        """Names its changes of the context. An execution after an interrupt adds to them, but a retry replaces them."""
        self.token = secrets.token_hex(8)
        self.ancestors: list[Task] = [] if parent is None else [*parent.ancestors, parent]
        self.watch: ContextWatch = ContextWatch(context, None if parent is None else parent.watch, name=self.unit)
        self._lock = threading.Lock()
        self._values: list[tuple[UUID | None, object]] = []
        self.owner = current_job().stream_owner(self.path)

    def emit(self, value: object, call: UUID | None = None) -> None:
        with self._lock:
            self.owner.emit(value)
            self._values.append((call, value))

    def has_emitted(self, call: UUID) -> bool:
        return any(each == call for each, _ in reversed(self._values))

    def withdraw(self, call: UUID) -> None:
        """Withdraw the text of a failed model call, which the node may repeat or give to another model."""
        with self._lock:
            if self.has_emitted(call):
                self._values = [item for item in self._values if item[0] != call]
                self.owner.restart()
                for _, value in self._values:
                    self.owner.emit(value)


class ContextRecord(NamedTuple):
    """What a task has changed in the run's context. It is stored before the task's writes, which may not follow."""

    path: str
    unit: str
    namespace: str
    node: str
    step: int
    token: str
    """Tells this execution of the task from earlier ones."""
    ancestors: list[str]
    changes: Any
    is_interrupted: bool


class _Scope(NamedTuple):
    """Where a chain, tool or model runs."""

    task: Task | None = None
    location: str | None = None
    """The innermost node, which is not the task inside a subgraph without checkpoints."""
    is_silent: bool = False


class TaskTracker(BaseCallbackHandler):
    """Its callbacks for a node's end run before LangGraph stores that node's writes."""

    run_inline = raise_error = True

    def __init__(self, log: RunLog, thread: Thread, failures: Failures, context: object, *, emit_text: bool) -> None:
        self.nodes: dict[str, str] = {}
        """The node's name for each task's id."""
        self.changed: set[str] = set()
        """The units that the log's changes of the context may name."""
        self.interruptions: Counter[str] = Counter()
        """For each task's path, the number of its records that end in an interrupt."""
        self._log = log
        self._thread = thread
        self._failures = failures
        self._context = context
        self._emits_text = emit_text
        self._scopes: dict[UUID | None, _Scope] = {}
        self._working: set[Task] = set()
        """The tasks that have neither ended nor are waiting for the others."""

    def find_current(self) -> Task | None:
        """Return the task whose code is running."""
        try:
            callbacks = get_config().get("callbacks")
        except RuntimeError:
            return None
        return self._scopes.get(getattr(callbacks, "parent_run_id", None), _Scope()).task

    def _enter(self, run_id: UUID, details: dict[str, Any], *, is_silent: bool = False) -> _Scope:
        scope = self._scopes.get(details.get("parent_run_id"), _Scope())
        self._scopes[run_id] = scope = scope._replace(is_silent=scope.is_silent or is_silent)
        return scope

    def _leave(self, run_id: UUID) -> Task | None:
        """Return the task that ends with this run, if any."""
        task = self._scopes.pop(run_id, _Scope()).task
        if task is None or task.run_id != run_id:
            return None
        self._working.discard(task)
        return task

    def on_chain_start(self, *_: Any, run_id: UUID, **details: Any) -> None:
        scope, metadata = self._enter(run_id, details), details.get("metadata") or {}
        if (location := metadata.get("langgraph_checkpoint_ns")) in {None, scope.location}:
            return
        task = scope.task
        if scope.location == (task and task.location) and _split_location(location)[0] in self._thread.namespaces:
            task = Task(run_id, metadata, task, self._context, self.interruptions)
            self.nodes[task.path] = task.node
            self._working.add(task)
        self._scopes[run_id] = scope._replace(task=task, location=location)

    def on_chain_end(self, *_: Any, run_id: UUID, **_details: Any) -> Any:
        if task := self._leave(run_id):
            self._finish(task)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_details: Any) -> Any:
        if (task := self._leave(run_id)) is None:
            return
        if isinstance(error, ParentCommand):  # This is how a node hands over to another graph.
            self._finish(task)
            return
        task.owner.abandon()
        # A record stands for the task's descendants too, so it cannot be made while one of them is working.
        if isinstance(error, GraphInterrupt) and not any(task in each.ancestors for each in list(self._working)):
            self._record_context(task, is_interrupted=True)
        else:
            task.watch.close()
            if task.watch.changes:
                self.changed.add(task.unit)

    def _finish(self, task: Task) -> None:
        task.owner.finish()
        self._record_context(task, is_interrupted=False)

    def _record_context(self, task: Task, *, is_interrupted: bool) -> None:
        if (changes := task.watch.finish()) or task.unit in self.changed:
            self.changed.update(each.unit for each in (task, *task.ancestors))
            self.interruptions[task.path] += is_interrupted
            ancestors = [each.token for each in task.ancestors]
            record = ContextRecord(
                task.path,
                task.unit,
                task.namespace,
                task.node,
                task.step,
                task.token,
                ancestors,
                changes,
                is_interrupted,
            )
            self._log.append(f"context of node {task.node}", "context", list(record))

    def on_tool_start(self, *_: Any, run_id: UUID, **details: Any) -> None:
        self._enter(run_id, details, is_silent=True)

    def on_retriever_start(self, *_: Any, run_id: UUID, **details: Any) -> None:
        self._enter(run_id, details, is_silent=True)

    def on_llm_start(self, *_: Any, run_id: UUID, **details: Any) -> None:
        self._enter(run_id, details, is_silent=not self._emits_text or TAG_NOSTREAM in (details.get("tags") or ()))

    def on_llm_new_token(self, *_: Any, chunk: Any = None, run_id: UUID, **_details: Any) -> None:
        task, _location, is_silent = self._scopes.get(run_id, _Scope())
        if task and not is_silent and chunk and chunk.text:
            task.emit(str(chunk.text), run_id)

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        if error := find_missing_answer(response):
            self.on_llm_error(error, run_id=run_id)
            raise error
        task, _location, is_silent = self._scopes.pop(run_id, _Scope())
        if task and not is_silent and not task.has_emitted(run_id) and (text := response.generations[0][0].text):
            task.emit(str(text))

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (task := self._scopes.pop(run_id, _Scope()).task) and isinstance(error, Exception):
            task.withdraw(run_id)
            self._failures.add(error, task.path, is_model=True)

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        task = self._scopes.pop(run_id, _Scope()).task
        if task and isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
            self._failures.add(error, task.path, is_model=False)

    def on_tool_end(self, *_: Any, run_id: UUID, **_details: Any) -> None:
        self._leave(run_id)

    on_chat_model_start = on_llm_start
    on_retriever_end = on_retriever_error = on_tool_end


class AsyncTaskTracker(TaskTracker):
    """Does not block the event loop."""

    async def on_chain_end(self, *_: Any, run_id: UUID, **_details: Any) -> None:
        if task := self._leave(run_id):
            await asyncio.to_thread(self._finish, task)

    async def on_chain_error(self, error: BaseException, *, run_id: UUID, **_details: Any) -> None:
        task = self._scopes.get(run_id, _Scope()).task
        if task and task.run_id == run_id and self._lets_graph_continue(error):
            await self._wait_for_peers(task)
        await asyncio.to_thread(super().on_chain_error, error, run_id=run_id)

    def _lets_graph_continue(self, error: BaseException) -> bool:
        return isinstance(error, Exception) and (self._failures.may_retry(error) or is_invalid_resume(error))

    async def _wait_for_peers(self, task: Task) -> None:
        """LangGraph would cancel the other nodes, which would then run again although nothing is wrong with them."""
        self._working.difference_update((task, *task.ancestors))
        deadline = time.monotonic() + MAX_PEER_WAIT_SECONDS
        await asyncio.sleep(POLL_SECONDS)  # A peer may be about to start.
        while self._working and time.monotonic() < deadline:  # noqa: ASYNC110 -- peers end in other threads too
            await asyncio.sleep(POLL_SECONDS)


def _split_location(location: str) -> tuple[str, str]:
    """Return the namespace of a task's graph and the task's id, given ``outer:ID|inner:ID``."""
    return location.rpartition("|")[0], location.rpartition(":")[2]
