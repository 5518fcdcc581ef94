"""Continues ``shop.py`` with OpenAI's Agents SDK."""
# ruff: noqa: F821

from agents import Agent, function_tool

from blixard.openai_agents import DurableRunner

agent = Agent("clerk", tools=[function_tool(work), function_tool(refund, needs_approval=True)])


async def run_agent(prompt):
    return (await DurableRunner(emit_text=True).run(agent, prompt)).final_output
