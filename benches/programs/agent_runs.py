"""An agent of the framework that ``FRAMEWORK`` names. As a program, it prints how long some runs take at once."""

import os
import sys
import time
from collections.abc import Awaitable, Callable

import blixard

app = blixard.App("agent_runs", installed=True)
Run = Callable[[str], Awaitable[str]]


def use_pydantic_ai() -> Run:
    from pydantic_ai import Agent

    from blixard.pydantic_ai import BlixardDurability

    agent = Agent("openai-chat:local", name="agent", capabilities=[BlixardDurability(emit_text=True)])

    async def run(prompt: str) -> str:
        return (await agent.run(prompt)).output

    return run


def use_langgraph() -> Run:
    from langchain.agents import create_agent

    from blixard.langgraph import run_async

    agent = create_agent("openai:local")

    async def run(prompt: str) -> str:
        state = await run_async(agent, {"messages": [prompt]}, emit_text=True)
        return str(state["messages"][-1].text)

    return run


def use_openai_agents() -> Run:
    from agents import Agent

    from blixard.openai_agents import DurableRunner

    agent, runner = Agent(name="agent", model="local"), DurableRunner(emit_text=True)

    async def run(prompt: str) -> str:
        return str((await runner.run(agent, prompt)).final_output)

    return run


@app.job
async def ask(prompt: str) -> tuple[str, int]:
    return await run_agent(prompt), os.getpid()


run_agent: Run = globals()[f"use_{os.environ['FRAMEWORK']}"]()

if __name__ == "__main__":
    ask.submit("warm up").result()
    started = time.perf_counter()
    results = list(ask.submit_batch(["think"] * int(sys.argv[1])).results())
    seconds = time.perf_counter() - started
    assert {(text, pid) for text, pid in results} == {("It is so.", results[0][1])}, results
    print(seconds)
