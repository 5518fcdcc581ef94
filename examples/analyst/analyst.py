"""An analyst that runs model-written code in a sandbox, asks before it publishes, and survives ``kill -9``.

    blixard serve --app analyst:app                      # in this directory
    python analyst.py ask "Which region sells most?"     # optionally followed by langgraph or openai_agents
    python analyst.py requests JOB_ID                    # lists what the analyst is waiting for
    python analyst.py approve REQUEST_ID                 # or deny
    python analyst.py follow JOB_ID                      # shows the text again

The model is scripted, so no key is needed. For a real one, start the server with ``ANALYST_MODEL`` and your provider's
key. Each ``with_*.py`` has the agent for one framework, which must be installed.
"""

import importlib
import sys
from typing import Literal

from tools import app, delete_sandbox

import blixard
from blixard.agents import answer, list_requests

Framework = Literal["pydantic_ai", "langgraph", "openai_agents"]


@app.job(retries=2)
async def analyze(question: str, framework: Framework = "pydantic_ai") -> str:
    report: str = await importlib.import_module(f"with_{framework}").run(question)
    await blixard.current_job().step_async("delete the sandbox", delete_sandbox)
    return report


def follow(job_id: str) -> None:
    def start_again() -> None:
        print("\n[A request to the model was repeated, so the text starts again.]", flush=True)

    for text in app.handle(job_id).stream(on_restart=start_again):
        print(text, end="", flush=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["ask", _] | ["ask", _, "pydantic_ai" | "langgraph" | "openai_agents"]:
            job = analyze.submit(*sys.argv[2:])
            print(f"when it waits for you: python analyst.py requests {job.id}", file=sys.stderr)
            follow(job.id)
        case ["follow", job_id]:
            follow(job_id)
        case ["requests", job_id]:
            for request in list_requests(app.handle(job_id)):
                print(f"{request['value']}\nto allow it: python analyst.py approve {request['id']}")
        case ["approve" | "deny" as decision, request_id]:
            answer(request_id, decision == "approve", client=app.client)
        case _:
            sys.exit(__doc__)
