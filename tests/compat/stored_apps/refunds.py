"""An installed app of release e8a7f789, with an agent of OpenAI's Agents SDK that waits for an approval."""

from agents import Agent, function_tool, set_tracing_disabled
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

import blixard
from blixard.openai_agents import DurableRunner
from stored_apps.effects import record

app = blixard.App("refunds", installed=True)
set_tracing_disabled(True)


def follow_script(call):
    record("ask")
    results = [item["output"] for item in call.input if item.get("type") == "function_call_output"]
    turns = (
        function_call("find_order", {}, call_id="find"),
        function_call("refund", {"amount": 5}, call_id="refund"),
        assistant_message(", ".join(results)),
    )
    return [turns[len(results)]]


@function_tool
async def find_order() -> str:
    return record("find")


@function_tool(needs_approval=True)
async def refund(amount: int) -> str:
    return record(f"refund {amount}")


@app.job
async def answer(question: str) -> str:
    model = ScriptedModel([ModelStep.respond(follow_script)] * 3)
    agent = Agent(name="refunds", model=model, tools=[find_order, refund])
    return (await DurableRunner().run(agent, question)).final_output
