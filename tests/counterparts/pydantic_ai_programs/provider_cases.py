"""OpenAI's real client against a server on loopback, and a real MCP server in the test's process."""

import http.server
import json
import threading

import pytest
from fastmcp import FastMCP
from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.providers.openai import OpenAIProvider

import blixard
from blixard.errors import JobFailed
from blixard.pydantic_ai import BlixardDurability
from blixard.testing import inline

COMPLETION = {
    "id": "1",
    "object": "chat.completion",
    "created": 1,
    "model": "gpt-5",
    "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hello"}}],
}
app = blixard.App("providers")
agents = []


@app.job(retries=0)
async def ask():
    output = (await agents[-1].run("hi")).output
    blixard.current_job().sleep(1)
    return output


class Provider(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        status, headers, body = self.server.responses.pop(0)
        self.send_response(status)
        for name, value in {"Content-Type": "application/json", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())


@pytest.fixture
def responses():
    with http.server.HTTPServer(("127.0.0.1", 0), Provider) as server, inline(app):
        server.responses = []
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        client = AsyncOpenAI(base_url=f"http://127.0.0.1:{server.server_port}", api_key="none", max_retries=0)
        model = OpenAIChatModel("gpt-5", provider=OpenAIProvider(openai_client=client))
        agents.append(Agent(model, name="agent", capabilities=[BlixardDurability()]))
        yield server.responses
        server.shutdown()


def failure(status, code, **headers):
    return status, headers, {"error": {"message": code, "code": code, "type": code}}


def test_delays_of_the_provider(responses, capsys):
    responses += [
        failure(429, "rate_limit_exceeded", **{"Retry-After": "17"}),
        failure(429, "rate_limit_exceeded", **{"retry-after-ms": "250"}),
        failure(500, "server_error"),
        (200, {}, COMPLETION),
    ]
    assert ask.submit().result() == "hello"
    delays = [float(line.split()[-2]) for line in capsys.readouterr().err.splitlines() if "; retry " in line]
    assert all(least <= delay <= 1.25 * least for delay, least in zip(delays, (17, 2, 4), strict=True))


@pytest.mark.parametrize("body", [b"", {}, None, COMPLETION | {"choices": None}, COMPLETION | {"choices": []}])
def test_empty_response(responses, body):
    responses += [(200, {}, body), (200, {}, COMPLETION)]
    assert ask.submit().result() == "hello"


@pytest.mark.parametrize(("status", "code"), [(429, "insufficient_quota"), (401, "invalid_api_key")])
def test_permanent_error(responses, status, code):
    responses += [failure(status, code), (200, {}, COMPLETION)]
    with pytest.raises(JobFailed, match=code):
        ask.submit().result()


def test_mcp_call_is_a_step():
    server = FastMCP("weather")
    cities = []

    @server.tool
    def forecast(city: str) -> str:
        cities.append(city)
        return "rain"

    toolset = MCPToolset(server, id="weather")
    agents.append(Agent(TestModel(), name="agent", toolsets=[toolset], capabilities=[BlixardDurability()]))
    with inline(app):
        job = ask.submit()
        assert ("rain" in job.result(), len(cities)) == (True, 1)
        names = {step.name.partition(" [")[0] for step in job.detail().steps}
    assert names >= {"agent: list tools of weather", "agent: tool forecast"}
