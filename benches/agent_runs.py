"""Concurrent runs of each agent framework in one process, with OpenAI's client and a slow model on loopback."""

from __future__ import annotations

import time
from functools import partial

from benches import environments
from benches.harness import Bench, Command
from benches.results import Figures, format_table
from tests.support.model_provider import Reply, Request, serve_model

FRAMEWORKS = {"Pydantic AI": "pydantic_ai", "LangGraph": "langgraph", "OpenAI's Agents SDK": "openai_agents"}
MODEL_SECONDS = 2


def answer_slowly(request: Request) -> Reply:
    if request.prompts == ["think"]:
        time.sleep(MODEL_SECONDS)
    return Reply(["It ", "is ", "so."])


def measure_agents(bench: Bench) -> str:
    venv = environments.checkout(environments.ROOT / "benches/programs/agent-requirements.txt")
    runs = bench.size(50, 3)

    def run(framework: str) -> Figures:
        options = "--no-worker", "--app", "agent_runs:app", "--processes", "1", "--concurrency", str(runs)
        with serve_model(answer_slowly) as provider:
            env = {**provider.variables, "FRAMEWORK": framework}
            with bench.serve(venv, *options, env=env) as server:
                command: Command = [venv / "bin/python", "agent_runs.py", str(runs)]
                return {"s": float(bench.run(command, server.env)[0])}

    results = bench.measure({name: partial(run, module) for name, module in FRAMEWORKS.items()}, turns=3, seconds=200)
    return format_table(
        [f"{runs} runs whose model takes {MODEL_SECONDS} s", "Time"],
        *([name, results.value(name, "s", "s")] for name in FRAMEWORKS),
    )
