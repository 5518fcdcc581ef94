"""What clients are told of a tool, by which some decide whether to ask the person."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from blixard import CommandPayload, JobSpec
from blixard.domain.grants import Grants
from blixard.errors import Conflict
from blixard.protocol.boxes import ProgramState
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.messages import ToolCall
from blixard.server.mcp.tools import Toolset


def hints(grants: Grants) -> dict[str, tuple[bool, ...]]:
    bounds = AgentLimits(spec=JobSpec(name="agent", payload=CommandPayload(argv=("true",)), grants=grants))
    names = ("readOnlyHint", "destructiveHint", "openWorldHint")
    tools = Toolset(None, bounds, Path("/project")).describe()
    return {tool["name"]: tuple(tool["annotations"][name] for name in names) for tool in tools}


def test_hints_follow_the_grants() -> None:
    harmless, destructive, open_world = (False, False, False), (False, True, False), (False, True, True)
    alone, writes = hints(Grants()), hints(Grants(write=("/data",)))
    for tool in ("run_code", "run_command", "submit_job"):
        assert hints(Grants(hosts=("pip",)))[tool] == hints(Grants(network=True))[tool] == open_world
    assert (alone["submit_job"], writes["submit_job"]) == (harmless, destructive)
    for tool in ("run_code", "run_command", "write_file", "copy_in", "copy_out"):
        assert alone[tool] == writes[tool] == destructive
    assert writes["read_file"] == (True, False, False)


def test_schemas_ask_for_nothing_that_can_be_left_out() -> None:
    bounds = AgentLimits(spec=JobSpec(name="agent", payload=CommandPayload(argv=("true",))))
    tools = {tool["name"]: tool["inputSchema"] for tool in Toolset(None, bounds, Path("/project")).describe()}
    assert "'null'" not in str(tools)
    assert "'default'" not in str(tools)
    timeout = tools["run_code"]["properties"]["timeout"]
    assert (timeout["type"], timeout["description"].split(",")[0]) == ("number", "Time limit in seconds")
    assert tools["list_jobs"]["properties"]["state"]["$ref"] == "#/$defs/StateWord"
    assert tools["run_code"]["required"] == ["code"]


def test_what_can_stop_a_program_is_not_read_only() -> None:
    found = hints(Grants())
    assert not any(found[tool][0] for tool in ("wait", "pause_sandbox", "delete_sandbox", "cancel_job"))


def make_tools(client):
    limits = AgentLimits(spec=JobSpec(name="agent", payload=CommandPayload(argv=("true",))))
    return Toolset(client, limits, Path("/project"))


def test_busy_code_names_wait():
    client = Mock()
    client.sandboxes.run_cell.side_effect = Conflict("busy")
    client.sandboxes.programs.return_value = [Mock(id="cell_1", state=ProgramState.RUNNING)]
    with pytest.raises(Conflict) as caught:
        make_tools(client)._begin_code("box_1", None, ToolCall(lambda _: None, 0.0))
    assert "`wait` with the id cell_1, and with `stop`" in caught.value.hint


def test_missing_certificates_mean_no_network():
    client = Mock()
    client.sandboxes.get.return_value = Mock(grants=Grants(), secrets=())
    output = "OSError: Could not find a suitable TLS CA certificate bundle"
    assert "--allow-host pip" in make_tools(client)._explain_network("box_1", output)


def test_a_call_looks_its_sandbox_up_once():
    client = Mock()
    client.sandboxes.get.return_value = Mock(id="box_1", grants=Grants(), secrets=(), tags=())
    assert make_tools(client)._sandbox(None).id == "box_1"
    assert client.sandboxes.get.call_count == 1
