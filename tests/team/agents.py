"""Agents of a team: random calls of the tools at `/mcp`, and of E2B's protocol at its own port."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import httpx

from blixard.protocol.routes import JSON
from blixard.server.e2b.frames import STREAM_TYPE, encode_frame
from tests.support.e2b_port import token_to_key
from tests.team.team import Team

CONTROL = (("GET", ""), ("POST", "/timeout"), ("POST", "/pause"), ("POST", "/connect"), ("DELETE", ""))
"""Calls of E2B about one sandbox, below its path."""
INSIDE = (
    ("GET", "/health", None),
    ("POST", "/execute", {"code": "import os; os.listdir('/'), dict(os.environ)"}),
    ("GET", "/contexts", None),
    ("POST", "/process.Process/List", {}),
    ("POST", "/filesystem.Filesystem/ListDir", {"path": "/tmp"}),
    ("GET", "/files?path=notes.txt", None),
)
"""Calls of E2B that a sandbox answers."""


class AgentVisit:
    """``names``: the tools that the server has, so that a new one is called, too."""

    def __init__(self, team: Team, other: Team, e2b: str) -> None:
        self.team = team
        self.other = other
        self.e2b = e2b
        self.names: list[str] = []
        self._key = {"X-API-KEY": token_to_key(team.token)}
        self._number = 0

    async def ask_left(self) -> None:
        """Call each tool that was not called yet."""
        await self._learn_names()
        while left := [name for name in self.names if f"mcp {name}" not in self.team.asked]:
            await self._call(left[0])

    async def _learn_names(self) -> None:
        if not self.names:
            told = await self._post("tools/list", {})
            self.names = [tool["name"] for tool in told["result"]["tools"]]

    async def ask_any(self) -> None:
        await self._learn_names()
        if self.team.chance.random() < 0.2:
            await self._use_e2b()
        else:
            await self._call(self.team.chance.choice(self.names))

    async def _call(self, name: str) -> None:
        team = self.team
        whose = team.chance.choice([team, team, team, self.other])
        job = (whose.pick if whose is team else whose.pick_target)("job_id") or "none"
        arguments: dict[str, dict[str, object]] = {
            "run_code": {"code": f"import os; print('{team.mark}-code', os.listdir('.'))"},
            "run_command": {"command": f"echo {team.mark}-command; ls -a . /tmp; env; ps ax"},
            "write_file": {"path": f"{team.mark}-file", "text": f"{team.mark}-text"},
            "read_file": {"path": f"{whose.mark}-file"},
            "submit_job": {"command": f"echo {team.mark}-agent", "name": f"{team.mark}-agent"},
            "cancel_job": {"id": job},
            "explain_job": {"id": job},
            "wait": {"id": job, "seconds": 0},
        }
        await self._post("tools/call", {"name": name, "arguments": arguments.get(name, {})})

    async def _post(self, method: str, params: dict[str, Any]) -> dict[str, Any]:
        self._number += 1
        version = {
            "io.modelcontextprotocol/protocolVersion": "2026-07-28",
            "io.modelcontextprotocol/clientCapabilities": {},
        }
        body = {"jsonrpc": "2.0", "id": self._number, "method": method, "params": {"_meta": version, **params}}
        headers = {
            "Content-Type": JSON,
            "MCP-Protocol-Version": "2026-07-28",
            "Mcp-Method": method,
            "Mcp-Name": str(params.get("name", "")),
        }
        action = f"mcp {params.get('name', method)}"
        answer = await self.team.ask(action, "POST", "/mcp", headers=headers, content=json.dumps(body).encode())
        told: dict[str, Any] = answer.json()
        return told

    async def _use_e2b(self) -> None:
        """Make a sandbox and work in it, list all, and end it. Ask the same of one of the other team."""
        made = (await self._ask_e2b("create", "POST", "/v2/sandboxes", {"templateID": "base", "timeout": 60})).json()
        if "sandboxID" not in made:
            return
        own, foreign = made["sandboxID"], (self.other.pick_target("sandbox") or "none").removeprefix("box_")
        box = {"E2b-Sandbox-Id": own, "X-Access-Token": made["envdAccessToken"]}
        script = f"echo {self.team.mark}-e2b; ls -a . /tmp; env; ps ax"
        content = encode_frame({"process": {"cmd": "/bin/sh", "args": ["-c", script]}, "stdin": False})
        stream = {**box, "Content-Type": STREAM_TYPE}
        await self.team.ask("e2b run", "POST", f"{self.e2b}/process.Process/Start", headers=stream, content=content)
        for name in (foreign, own):
            for method, path, asked in INSIDE:
                await self._ask_e2b(path, method, path, asked, {**box, "E2b-Sandbox-Id": name})
        await self._ask_e2b("list", "GET", "/v2/sandboxes")
        for name in (foreign, own):
            for method, path in CONTROL:
                asked = {"timeout": 60} if method == "POST" else None
                await self._ask_e2b(f"{method} one{path}", method, f"/sandboxes/{name}{path}", asked)

    async def _ask_e2b(
        self, action: str, method: str, path: str, body: object = None, box: Mapping[str, str] | None = None
    ) -> httpx.Response:
        """``box``: headers of the sandbox that answers."""
        headers = {**(box or self._key), "Content-Type": JSON}
        content = b"" if body is None else json.dumps(body).encode()
        return await self.team.ask(f"e2b {action}", method, f"{self.e2b}{path}", headers=headers, content=content)
