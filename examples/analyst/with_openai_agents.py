"""The analyst as an agent of OpenAI's Agents SDK. ``ANALYST_MODEL`` may name a real model, such as ``gpt-6.1-sol``."""

import os
from datetime import timedelta
from typing import Any

import tools
from agents import Agent, RunConfig, function_tool
from agents.testing import ModelCall, ModelStep, ScriptedModel, assistant_message, function_call
from script import next_turn

from blixard.openai_agents import DurableRunner


def follow_script(call: ModelCall) -> ModelStep:
    items: Any = call.input
    results = [item["output"] for item in items if item.get("type") == "function_call_output"]
    turn = next_turn(results)
    output = [assistant_message(turn.text, item_id=f"message{len(results)}")]
    if turn.tool is not None:
        output.append(function_call(turn.tool, turn.arguments, call_id=f"call{len(results)}"))
    return ModelStep(output=output)


agent = Agent[None](
    name="analyst",
    instructions=tools.INSTRUCTIONS,
    tools=[function_tool(tools.run_python), function_tool(tools.publish, needs_approval=True)],
)
runner = DurableRunner(emit_text=True, approval_timeout=timedelta(days=1))


async def run(question: str) -> str:
    model = os.environ.get("ANALYST_MODEL") or ScriptedModel([ModelStep.respond(follow_script)] * 4)
    # Otherwise, the SDK would upload a trace of the run to OpenAI.
    result = await runner.run(agent, question, run_config=RunConfig(model=model, tracing_disabled=True))
    return str(result.final_output)
