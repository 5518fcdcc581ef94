"""Every tool's arguments, and the messages around them, get values of the wrong type, depth and size."""

import itertools
import queue

import msgspec
import pytest
from msgspec import inspect

from blixard import App
from blixard.domain.payload import CommandPayload
from blixard.domain.rules.limits import MAX_BATCH_MESSAGES, MAX_REQUEST_VALUES
from blixard.domain.spec import JobSpec
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.messages import INTERNAL_ERROR, INVALID_REQUEST, VERSION_FIELD
from blixard.server.mcp.server import McpServer, encode_message
from blixard.server.mcp.tools import Toolset
from blixard.testing import submitted
from tests.support.wrong_values import JSON_VALUES, MAX_REFUSAL, choose_cases, describe_place, list_places, put_value
from tests.waiting import PATIENCE


@pytest.fixture
def tools(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    app, spec = App("agents"), JobSpec(name="agent", payload=CommandPayload(argv=("true",)))
    with submitted(app):
        yield Toolset(app.client, AgentLimits(spec=spec, shared=(tmp_path,)), tmp_path, data_dir=tmp_path / "data")


@pytest.fixture
def ask(tools):
    server = McpServer(tools)

    def ask(message):
        responses = queue.SimpleQueue()
        server.handle_message(msgspec.json.encode(message), responses.put)
        return responses.get(timeout=PATIENCE)

    ask({"id": 0, "method": "initialize", "params": {"protocolVersion": "2025-03-26"}})
    yield ask
    server.close()


def test_a_tool_accepts_a_wrong_value_or_refuses_it_briefly(tools, ask):
    places = [(name, place) for name, row in tools._table.items() for place in list_places(inspect.type_info(row[0]))]
    faults = []
    for (name, place), value in choose_cases(list(itertools.product(places, JSON_VALUES)), 150):
        params = {"name": name, "arguments": put_value(None, place, JSON_VALUES[value])}
        response = ask({"id": 1, "method": "tools/call", "params": params})
        is_refused = "error" in response or response["result"]["isError"]
        is_bug = response.get("error", {}).get("code") == INTERNAL_ERROR
        if is_bug or (is_refused and len(encode_message(response)) > MAX_REFUSAL):
            faults.append(f"{name} {describe_place(place)}: {value} got {str(response)[:100]}")
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("value", ["long text", "long list", "deep list"])
def test_a_wrong_name_or_version_is_not_repeated(ask, value):
    wrong = msgspec.Raw(JSON_VALUES[value])
    for params in ({"name": wrong}, {"_meta": {VERSION_FIELD: wrong}}):
        response = ask({"id": 1, "method": "tools/call", "params": params})
        assert response["error"]["code"] != INTERNAL_ERROR
        assert len(encode_message(response)) < MAX_REFUSAL


def test_a_message_with_too_many_values_gets_one_refusal(ask):
    values = msgspec.Raw(b"[%s0]" % (b"0," * MAX_REQUEST_VALUES))
    response = ask({"id": 7, "method": "ping", "params": {"x": values}})
    assert (response["id"], response["error"]["code"]) == (7, INVALID_REQUEST)
    pings = [{"id": number, "method": "ping"} for number in range(MAX_BATCH_MESSAGES + 1)]
    assert ask(pings)["error"]["code"] == INVALID_REQUEST
    assert len(ask(pings[1:])) == MAX_BATCH_MESSAGES
