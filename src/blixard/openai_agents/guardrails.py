"""Guardrails as steps, so that a replay keeps their verdicts."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any  # The kinds of guardrails have different arguments and results.

import agents

from blixard.agents.tools import call_tool
from blixard.openai_agents.scope import Scope, intercept
from blixard.openai_agents.values import dump_value, load_value


def intercept_guardrails() -> None:
    intercept(agents.InputGuardrail, "run", _check_input)
    intercept(agents.OutputGuardrail, "run", _check_output)
    intercept(agents.ToolInputGuardrail, "run", _check_call)
    intercept(agents.ToolOutputGuardrail, "run", _check_call)


async def _check_input(scope: Scope, guardrail: Any, method: Any, /, agent: Any, input: Any, context: Any) -> Any:  # noqa: A002 -- the SDK's name
    async def check() -> Any:
        return (await method(agent, input, context)).output

    output = await _call(scope, guardrail, agent, context, check, agents.GuardrailFunctionOutput)
    return agents.InputGuardrailResult(guardrail, output)


async def _check_output(
    scope: Scope, guardrail: Any, method: Any, /, context: Any, agent: Any, agent_output: Any
) -> Any:
    async def check() -> Any:
        return (await method(context, agent, agent_output)).output

    output = await _call(scope, guardrail, agent, context, check, agents.GuardrailFunctionOutput)
    return agents.OutputGuardrailResult(guardrail=guardrail, agent=agent, agent_output=agent_output, output=output)


async def _check_call(scope: Scope, guardrail: Any, method: Any, /, data: Any) -> Any:
    cls = agents.ToolGuardrailFunctionOutput
    return await _call(scope, guardrail, data.agent, data.context, lambda: method(data), cls)


async def _call(
    scope: Scope, guardrail: Any, agent: Any, context: Any, check: Callable[[], Awaitable[Any]], cls: type
) -> Any:
    live = []

    async def run() -> object:
        live.append(output := await check())
        return {field.name: dump_value(getattr(output, field.name)) for field in dataclasses.fields(cls)}

    name = guardrail.get_name()
    key = await scope.make_key(type(guardrail).__name__, name, getattr(context, "tool_call_id", None))
    stored = await scope.call(call_tool, f"{agent.name}: guardrail {name}", key, run, context=context.context)
    return live[-1] if live else cls(**{field: load_value(value) for field, value in stored.items()})
