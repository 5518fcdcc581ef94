"""The analyst as an agent of Pydantic AI. ``ANALYST_MODEL`` may name a real model, such as ``openai:gpt-6.1-sol``."""

import json
import os
from collections.abc import AsyncIterator
from datetime import timedelta

import tools
from pydantic_ai import Agent, ModelMessage, Tool, ToolReturnPart
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel
from script import next_turn

from blixard.pydantic_ai import BlixardDurability


async def follow_script(messages: list[ModelMessage], _info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    parts = (part for message in messages for part in message.parts)
    turn = next_turn([str(part.content) for part in parts if isinstance(part, ToolReturnPart)])
    yield turn.text
    if turn.tool is not None:
        yield {0: DeltaToolCall(turn.tool, json.dumps(turn.arguments))}


agent = Agent(
    os.environ.get("ANALYST_MODEL") or FunctionModel(stream_function=follow_script),
    name="analyst",
    instructions=tools.INSTRUCTIONS,
    tools=[tools.run_python, Tool(tools.publish, requires_approval=True)],
    capabilities=[
        # A handler with three arguments makes the run wait. An application would notify a reviewer in it.
        HandleDeferredToolCalls(handler=lambda _context, _requests, _token: None, timeout=timedelta(days=1)),
        BlixardDurability(emit_text=True),
    ],
)


async def run(question: str) -> str:
    return (await agent.run(question)).output
