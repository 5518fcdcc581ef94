"""The calls that run a graph inside a job."""

from __future__ import annotations

from typing import Any  # A graph may have any input, output and context.

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.types import Command

from blixard.agents.approvals import Listener, Timeout
from blixard.errors import UnsafeRun
from blixard.job.calls import run_blocking
from blixard.job.current import find_current_job
from blixard.job.units import find_unit
from blixard.langgraph.faults import Failures
from blixard.langgraph.runs import Graph, GraphRun, refuse_breakpoints
from blixard.sdk.connection import current_workflow


def run(
    graph: Graph,
    input: Any,  # noqa: A002 -- as in LangGraph
    config: RunnableConfig | None = None,
    *,
    context: Any = None,
    emit_text: bool = False,
    model_retries: int = 5,
    tool_retries: int = 0,
    approval_timeout: Timeout = None,
    on_request: Listener | None = None,
) -> Any:
    """Run a graph to its end, and return what ``graph.invoke`` would. A later attempt skips the finished nodes.

    Each ``interrupt`` suspends the job until ``blixard.agents.answer`` is called, and is passed to ``on_request``
    first. ``emit_text`` writes the models' text to the job's stream. Outside a job, or inside another graph's node,
    this is ``graph.invoke``.

    Raises ``WaitTimedOut`` if no answer arrives within ``approval_timeout``, and ``UnsafeRun`` if the run could not be
    resumed correctly, such as when another run has advanced its thread.
    """
    failures = Failures(model_retries, tool_retries)
    if _is_plain():
        return graph.invoke(input, config, context=context)
    checked = _check(graph, input, config)
    options = emit_text, approval_timeout, on_request
    return run_blocking(GraphRun(graph, input, checked, context, failures, *options, is_async=False).run())


async def run_async(
    graph: Graph,
    input: Any,  # noqa: A002 -- as in LangGraph
    config: RunnableConfig | None = None,
    *,
    context: Any = None,
    emit_text: bool = False,
    model_retries: int = 5,
    tool_retries: int = 0,
    approval_timeout: Timeout = None,
    on_request: Listener | None = None,
) -> Any:
    """Like ``run``, but in place of ``graph.ainvoke``. ``on_request`` may be a coroutine function."""
    failures = Failures(model_retries, tool_retries)
    if _is_plain():
        return await graph.ainvoke(input, config, context=context)
    checked = _check(graph, input, config)
    options = emit_text, approval_timeout, on_request
    return await GraphRun(graph, input, checked, context, failures, *options, is_async=True).run()


def _is_plain() -> bool:
    return find_current_job() is None or find_unit() is not None


def _check(graph: Graph, given: object, config: RunnableConfig | None) -> RunnableConfig:
    """Refuse what cannot be resumed, and return the config together with the graph's own thread."""
    if current_workflow() is not None:
        hint = "run the graph in an ordinary job, which the workflow submits"
        raise UnsafeRun("a graph cannot run in a workflow, whose replay must repeat every call", hint=hint)
    if isinstance(given, Command):
        hint = "to continue a thread, pass None; its interrupts then ask for their answers"
        raise UnsafeRun("a graph's input cannot be a Command, which a later attempt might apply twice", hint=hint)
    graphs = [graph, *(subgraph for _, subgraph in graph.get_subgraphs(recurse=True))]
    if any(
        getattr(each, name, None) for each in graphs for name in ("interrupt_before_nodes", "interrupt_after_nodes")
    ):
        raise refuse_breakpoints()
    configurable = {**(graph.config or {}).get("configurable", {}), **(config or {}).get("configurable", {})}
    if isinstance(graph.checkpointer, BaseCheckpointSaver) and configurable.get("thread_id") is None:
        hint = 'pass the config {"configurable": {"thread_id": ...}}'
        raise UnsafeRun("a graph with its own checkpointer needs a thread", field="config", hint=hint)
    return {**(config or {}), "configurable": configurable}
