"""Continues ``shop.py`` with Pydantic AI."""
# ruff: noqa: F821

from pydantic_ai import Agent, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls

from blixard.pydantic_ai import BlixardDurability

capabilities = [HandleDeferredToolCalls(handler=lambda ctx, requests, token: None), BlixardDurability(emit_text=True)]
tools = [work, Tool(refund, requires_approval=True)]
agent = Agent("openai:gpt-6.1-sol", name="clerk", tools=tools, capabilities=capabilities)


async def run_agent(prompt):
    return (await agent.run(prompt)).output
