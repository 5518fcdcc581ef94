"""Each call is answered in time and can be cancelled, whatever its tool does."""

from __future__ import annotations

import os
import threading
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from blixard.domain.requirements import WITHOUT_SANDBOX
from blixard.errors import NotSupportedHere
from blixard.server.mcp import server
from blixard.server.mcp.messages import MODERN, SERVER_FIELD, VERSION_FIELD, Object, ToolCall
from blixard.server.mcp.tasks import CAPABILITIES_FIELD
from tests.waiting import PATIENCE


class Endless:
    """Its tool waits until it is stopped."""

    names = ("wait",)

    def __init__(self) -> None:
        self.begun, self.stopped = threading.Event(), threading.Event()

    def call(self, name: str, arguments: object, call: ToolCall) -> list[Object]:
        del name, arguments
        call.stop = self.stopped.set
        self.begun.set()
        assert self.stopped.wait(PATIENCE)
        return []


class Talk:
    """The client's end of the lines."""

    def __init__(self, tools: Endless) -> None:
        (asking, self._asked), (self._answers, answering) = os.pipe(), os.pipe()
        self._ends = [os.fdopen(asking, "rb"), os.fdopen(answering, "wb")]
        self._serving = threading.Thread(target=server.McpServer(tools).run, args=self._ends)
        self._serving.start()
        self._out, self._in = os.fdopen(self._asked, "wb", buffering=0), os.fdopen(self._answers, "rb")
        self.send(id=0, method="initialize", params={"protocolVersion": "2025-06-18"})
        self.read()

    def send(self, **message: object) -> None:
        self._out.write(msgspec.json.encode(message) + b"\n")

    def read(self) -> dict[str, Any]:
        said: dict[str, Any] = msgspec.json.decode(self._in.readline())
        return said

    def close(self) -> None:
        self._out.close()
        self._serving.join(60)
        assert not self._serving.is_alive()
        for end in (*self._ends, self._in):
            end.close()


CALL = {"id": 1, "method": "tools/call", "params": {"name": "wait"}}


def test_a_call_that_does_not_end_is_given_up_and_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "RESPONSE_TIMEOUT_SECONDS", 0.1)
    tools = Endless()
    talk = Talk(tools)
    talk.send(**CALL)
    said = talk.read()
    assert (said["id"], said["result"]["isError"]) == (1, True)
    assert "timed out" in said["result"]["content"][0]["text"]
    assert tools.stopped.wait(PATIENCE)
    talk.close()


def test_an_agent_is_not_told_to_use_minimal() -> None:
    tools = Endless()
    tools.call = Mock(side_effect=NotSupportedHere("no sandboxes", hint=f"use Linux; or, {WITHOUT_SANDBOX}"))
    talk = Talk(tools)
    talk.send(**CALL)
    said = talk.read()
    talk.close()
    assert said["result"]["content"][0]["text"] == "no sandboxes\nWhat to do: use Linux"


def test_calls_above_the_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_OPEN", 1)
    tools = Endless()
    talk = Talk(tools)
    talk.send(**CALL)
    assert tools.begun.wait(PATIENCE)
    talk.send(**{**CALL, "id": 2})
    said = talk.read()
    assert (said["id"], said["result"]["isError"]) == (2, True)
    talk.close()


def test_a_cancelled_call_is_stopped_and_not_answered() -> None:
    tools = Endless()
    talk = Talk(tools)
    talk.send(**CALL)
    assert tools.begun.wait(PATIENCE)
    talk.send(method="notifications/cancelled", params={"requestId": 1})
    assert tools.stopped.wait(PATIENCE)
    talk.send(id=2, method="ping")
    assert talk.read()["id"] == 2
    talk.close()


def test_a_client_that_hangs_up_stops_what_its_calls_wait_for() -> None:
    tools = Endless()
    talk = Talk(tools)
    talk.send(**CALL)
    assert tools.begun.wait(PATIENCE)
    talk.close()
    assert tools.stopped.is_set()


@pytest.mark.parametrize(("limit", "value"), [("MAX_OPEN", 0), ("RESPONSE_TIMEOUT_SECONDS", 0.1)])
def test_a_refusal_is_a_complete_result(monkeypatch, limit, value):
    monkeypatch.setattr(server, limit, value)
    talk = Talk(Endless())
    meta = {VERSION_FIELD: MODERN, CAPABILITIES_FIELD: {}}
    talk.send(id=1, method="tools/call", params={"name": "wait", "_meta": meta})
    result = talk.read()["result"]
    talk.close()
    assert (result["resultType"], result["_meta"][SERVER_FIELD]["name"]) == ("complete", "blixard")


def test_an_unknown_id_is_omitted():
    sent = []
    server.McpServer(Endless()).handle_message(b"{", sent.append)
    assert list(sent[0]) == ["error"]
