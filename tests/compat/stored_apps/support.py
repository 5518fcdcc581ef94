"""An installed app of release 8bdb4b43, with a Pydantic AI agent. Run it with a token to approve the refund."""

import sys
from datetime import timedelta

from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import FunctionModel

import blixard
from blixard.pydantic_ai import BlixardDurability, resolve_external_event

app = blixard.App("support", installed=True)


def get_attempt():
    return blixard.current_job().attempt


async def follow_script(messages, _info):
    results = [part.content for message in messages for part in message.parts if part.part_kind == "tool-return"]
    turns = (
        ToolCallPart("find_order", {}, tool_call_id="find"),
        ToolCallPart("refund", {"requested_in": get_attempt()}, tool_call_id="refund"),
        TextPart(", ".join(results)),
    )
    return ModelResponse([turns[len(results)]])


def request_approval(_context, _requests, token):
    print(token)


approvals = HandleDeferredToolCalls(handler=request_approval, timeout=timedelta(days=3650))
agent = Agent(FunctionModel(follow_script), name="support", capabilities=[approvals, BlixardDurability()])


@agent.tool_plain
async def find_order() -> str:
    return f"found@{get_attempt()}"


@agent.tool_plain(requires_approval=True)
async def refund(requested_in: int) -> str:
    return f"requested@{requested_in}, refunded@{get_attempt()}"


@app.job
async def answer(question: str) -> str:
    return (await agent.run(question)).output


if __name__ == "__main__":
    resolve_external_event(sys.argv[1], {"approvals": {"refund": True}}, client=app.client)
