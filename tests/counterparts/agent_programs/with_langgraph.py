"""Continues ``shop.py`` with LangGraph."""
# ruff: noqa: F821

from langchain.agents import create_agent
from langchain.tools import tool
from langgraph.types import interrupt

from blixard.langgraph import run_async


@tool("refund")
async def refund_if_approved() -> str:
    """Refund the order."""
    return await refund() if interrupt("refund?") else "denied"


agent = create_agent("openai:local", [work, refund_if_approved], name="clerk")


async def run_agent(prompt):
    return (await run_async(agent, {"messages": [prompt]}, emit_text=True))["messages"][-1].content
