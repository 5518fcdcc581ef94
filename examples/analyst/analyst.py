"""An analyst that runs model-written code in a sandbox, asks before it publishes, and survives ``kill -9``.

    blixard serve --app analyst:app                      # in this directory
    python analyst.py ask "Which region sells most?"     # follows the progress
    python analyst.py approve TOKEN CALL_ID              # or deny; the server's log has this command

The model is scripted, so no key is needed. For a real one, start the server with its name and your provider's key, as
in ``ANALYST_MODEL=openai:gpt-6.1-sol``.
"""

import os
import sys
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

from pydantic_ai import Agent, DeferredToolRequests, ModelMessage, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import AgentInfo, FunctionModel

import blixard
from blixard.errors import Conflict
from blixard.pydantic_ai import BlixardDurability, resolve_external_event

SALES = "region,amount\nnorth,120\nsouth,340\nnorth,95\nwest,210\n"
ADD_UP = """import collections, csv, json
totals = collections.Counter()
for row in csv.DictReader(open("sales.csv")):
    totals[row["region"]] += int(row["amount"])
json.dump(totals, open("totals.json", "w"))
"""
FIND_BEST = """import json
totals = json.load(open("totals.json"))
print(max(totals, key=totals.get), "sells most")
"""

app = blixard.App("analyst", installed=True)


async def follow_script(messages: list[ModelMessage], _info: AgentInfo) -> ModelResponse:
    """Stand in for a model: run two programs, publish what the second prints, and report the outcome."""
    result = str(getattr(messages[-1].parts[-1], "content", "")).strip()
    turns = (
        ToolCallPart("run_python", {"code": ADD_UP}),
        ToolCallPart("run_python", {"code": FIND_BEST}),
        ToolCallPart("publish", {"report": result}),
        TextPart(result),
    )
    return ModelResponse([turns[len(messages) // 2]])


def request_approval(_context: RunContext[None], requests: DeferredToolRequests, token: str) -> None:
    """Tell a reviewer how to answer. An application would send a chat message or an email."""
    for call in requests.approvals:
        print(f"{call.tool_name} wants {call.args_as_json_str()}")
    call_ids = " ".join(call.tool_call_id for call in requests.approvals)
    print(f"to allow it: python analyst.py approve {token} {call_ids}")


agent = Agent(
    os.environ.get("ANALYST_MODEL") or FunctionModel(follow_script),
    name="analyst",
    instructions="Answer the question from sales.csv by running Python. Then publish a report of one sentence.",
    capabilities=[HandleDeferredToolCalls(handler=request_approval, timeout=timedelta(days=1)), BlixardDurability()],
)


async def open_sandbox() -> blixard.AsyncSandbox:
    """Return the job's sandbox. Its name is the same in every attempt, so a replay finds the earlier files."""
    name = f"analyst-{blixard.current_job().id}"
    try:
        return await app.sandbox_async(name, files={"sales.csv": SALES}, idle_timeout=60)
    except Conflict:
        return await blixard.AsyncSandbox.connect(name, client=app.client)


async def delete_sandbox() -> None:
    sandbox = await open_sandbox()
    await sandbox.kill()


@agent.tool_plain
async def run_python(code: str) -> str:
    """Run a Python program without network access, and return its output. Files persist between calls."""
    sandbox = await open_sandbox()
    result = await sandbox.commands.run(["python3", "-c", code], timeout=60)
    return (result.stdout + result.stderr + (result.problem or ""))[-10_000:]


@agent.tool_plain(requires_approval=True)
def publish(report: str) -> str:
    """Publish the report."""
    path = Path("reports", f"{blixard.current_job().id}.txt")
    path.parent.mkdir(exist_ok=True)
    path.write_text(report)
    return f"published: {report}"


@app.job(retries=2)
async def analyze(question: str) -> AsyncIterator[str]:
    """Yield a line for each action of the agent. A replay yields the same lines, so a reader gets each one once."""
    async with agent.iter(question) as run:
        async for node in run:
            if Agent.is_call_tools_node(node):
                for part in node.model_response.parts:
                    if isinstance(part, ToolCallPart):
                        yield f"calling {part.tool_name}"
                    elif isinstance(part, TextPart):
                        yield part.content
    await blixard.current_job().step_async("delete the sandbox", delete_sandbox)


def follow(job_id: str) -> None:
    for line in app.handle(job_id).stream():
        print(line, flush=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["ask", question]:
            job = analyze.submit(question)
            print(f"to follow it from elsewhere: python analyst.py follow {job.id}", file=sys.stderr)
            follow(job.id)
        case ["follow", job_id]:
            follow(job_id)
        case ["approve" | "deny" as decision, token, *call_ids]:
            approvals = dict.fromkeys(call_ids, decision == "approve")
            resolve_external_event(token, {"approvals": approvals}, client=app.client)
        case _:
            sys.exit(__doc__)
