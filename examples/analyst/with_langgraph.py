"""The analyst as an agent of LangChain. ``ANALYST_MODEL`` may name a real model, such as ``openai:gpt-6.1-sol``."""

import os
from datetime import timedelta
from typing import Any, Self

import tools
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.types import interrupt
from script import next_turn

from blixard.langgraph import run_async


class ScriptedModel(BaseChatModel):
    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_tools: Any, **_options: Any) -> Self:
        return self

    def _generate(self, messages: list[BaseMessage], *_arguments: Any, **_options: Any) -> ChatResult:
        turn = next_turn([message.text for message in messages if message.type == "tool"])
        calls = [{"name": turn.tool, "args": turn.arguments, "id": f"call{len(messages)}"}] if turn.tool else []
        return ChatResult(generations=[ChatGeneration(message=AIMessage(turn.text, tool_calls=calls))])


def publish(report: str) -> str:
    """Publish the report."""
    is_approved = interrupt({"tool": "publish", "arguments": {"report": report}}, response_schema=bool)
    return tools.publish(report) if is_approved else "The reviewer has denied it."


model = os.environ.get("ANALYST_MODEL") or ScriptedModel()
agent = create_agent(model, [tools.run_python, publish], system_prompt=tools.INSTRUCTIONS, name="analyst")


async def run(question: str) -> str:
    state = await run_async(agent, {"messages": [question]}, emit_text=True, approval_timeout=timedelta(days=1))
    return str(state["messages"][-1].text)
