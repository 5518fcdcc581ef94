"""Prepares each agent for a turn of a durable run, or refuses it."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any  # An agent's context may have any type.

import agents
from agents import Agent, FunctionTool, Handoff, RunConfig, RunContextWrapper
from agents.sandbox import SandboxAgent

from blixard.agents.attempt import get_attempt
from blixard.agents.plain_data import apply_edit, copy_data, list_edits
from blixard.openai_agents.guardrails import intercept_guardrails
from blixard.openai_agents.models import get_model, intercept_model
from blixard.openai_agents.scope import SCOPE, Scope, find_scope, intercept, list_subclasses
from blixard.openai_agents.sessions import intercept_session
from blixard.openai_agents.tools import list_tools, make_durable

_LOCAL_TOOLS = (agents.ApplyPatchTool, agents.ComputerTool, agents.CustomTool, agents.LocalShellTool)


def prepare_run(scope: Scope, config: RunConfig) -> None:
    """Raise ``UserError`` for what cannot be durable in the agents that are known so far."""
    for cls in list_subclasses(Agent):
        intercept(cls, "get_all_tools", _start_turn)
    for cls in list_subclasses(agents.SessionABC):  # Those of agents as tools are not visible.
        intercept_session(cls)
    intercept_guardrails()
    _prepare_config(scope, config)
    known, pending = set(), [scope.agent]
    while pending:
        if id(agent := pending.pop()) not in known:
            known.add(id(agent))
            _check_agent(dataclasses.replace(scope, agent=agent), vars(agent).get("tools", ()))  # They may be lazy.
            for handoff in agent.handoffs:
                pending += handoff.target_agents if isinstance(handoff, Handoff) else [handoff]


def _prepare_config(scope: Scope, config: RunConfig) -> None:
    if config.input_queue is not None:
        scope.refuse("an input_queue", "send later input as signals, and start a run for each")
    _check_settings(scope, config.model_settings)
    intercept(type(config.model_provider), "get_model", get_model)
    intercept_model(config.model)


def _check_agent(scope: Scope, tools: Iterable[object]) -> None:
    if isinstance(scope.agent, SandboxAgent):
        scope.refuse("the SDK's sandboxes", "use an Agent whose function tools call a sandbox of Blixard")
    _check_settings(scope, scope.agent.model_settings)
    for tool in tools:
        if isinstance(tool, _LOCAL_TOOLS) or (isinstance(tool, agents.ShellTool) and tool.executor is not None):
            scope.refuse(f"a {type(tool).__name__}, which a replay would run again", "use a function tool")


def _check_settings(scope: Scope, settings: agents.ModelSettings | None) -> None:
    reasoning = (settings and settings.to_json_dict().get("reasoning")) or {}
    if (reasoning.get("experimental") or {}).get("persistent") is not None:
        scope.refuse("persistent reasoning, whose checkpoints the SDK does not expose", "remove that setting")


async def _start_turn(scope: Scope, agent: Agent[Any], method: Any, /, run_context: RunContextWrapper[Any]) -> Any:
    """The SDK asks for an agent's tools before each turn, in the task that then calls the model."""
    SCOPE.set(scope := dataclasses.replace(scope, agent=agent))
    if (config := getattr(run_context, "run_config", None)) is not None:  # An agent as a tool may have its own.
        _prepare_config(scope, config)
    intercept_model(agent.model)
    for server in agent.mcp_servers:
        intercept(type(server), "list_tools", list_tools)
    for handoff in agent.handoffs:
        if isinstance(handoff, Handoff) and not isinstance(handoff.on_invoke_handoff, _HandoffInvoker):
            handoff.on_invoke_handoff = _HandoffInvoker(handoff.on_invoke_handoff)
    tools = await method(run_context)
    _check_agent(scope, tools)
    return [make_durable(scope, tool) if isinstance(tool, FunctionTool) else tool for tool in tools]


@dataclasses.dataclass
class _HandoffInvoker:
    """Only the callback knows the next agent, so a replay calls it too, and then restores what it first set."""

    invoke: Any

    async def __call__(self, context: RunContextWrapper[Any], arguments: str) -> Any:
        if (scope := find_scope()) is None or context.context is None:
            return await self.invoke(context, arguments)
        before = copy_data(context.context)
        target = await self.invoke(context, arguments)
        edits = [edit for edit in list_edits(before, copy_data(context.context)) if edit["action"] == "set"]

        async def record() -> object:
            return edits

        key = await scope.make_key("handoff", scope.agent.name, target.name)
        for edit in await get_attempt().step(f"{scope.agent.name}: handoff to {target.name}", key, record):
            if edit not in edits:
                apply_edit(context.context, edit)
        return target
