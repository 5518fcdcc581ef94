"""A minimal client for ``blixard mcp``."""

from __future__ import annotations

import base64
import itertools
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec

from tests.migrated_store import prepare_data_dir

BLIXARD = str(Path(sys.executable).parent / "blixard")
PIXEL = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)
KNOWS_TASKS = {"io.modelcontextprotocol/clientCapabilities": {"extensions": {"io.modelcontextprotocol/tasks": {}}}}


class Agent:
    """Any: what travels is JSON of many forms."""

    def __init__(
        self, directory: Path, *options: str, begins: bool = True, environment: dict[str, str] | None = None
    ) -> None:
        self.directory = directory
        (directory / "project").mkdir(exist_ok=True)
        prepare_data_dir(directory / "data")
        self._numbers = itertools.count(1)
        self.process = subprocess.Popen(
            [BLIXARD, "--data-dir", str(directory / "data"), "mcp", *options],
            cwd=directory / "project",
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        if begins:
            self.ask("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo={})

    def send(self, line: bytes) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + b"\n")
        self.process.stdin.flush()

    def read(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        said: dict[str, Any] = msgspec.json.decode(self.process.stdout.readline())
        return said

    def begin(self, method: str, **params: object) -> int:
        number = next(self._numbers)
        self.send(msgspec.json.encode({"jsonrpc": "2.0", "id": number, "method": method, "params": params}))
        return number

    def ask(self, method: str, **params: object) -> dict[str, Any]:
        number = self.begin(method, **params)
        while (said := self.read()).get("id") != number:
            assert said["method"] == "notifications/progress"
        return said

    def use(self, tool: str, **arguments: object) -> tuple[str, ...]:
        """Return the texts of the answer, an error's behind the word ``error``."""
        result = self.ask("tools/call", name=tool, arguments=arguments)["result"]
        texts = tuple(str(part.get("text", part["type"])) for part in result["content"])
        return ("error", *texts) if result["isError"] else texts

    def begin_task(self, code: str) -> str:
        """Run code that takes long, and return the id of the task that it becomes."""
        told = self.ask("tools/call", name="run_code", arguments={"code": code}, _meta=KNOWS_TASKS)["result"]
        assert (told["resultType"], told["status"]) == ("task", "working")
        return str(told["taskId"])

    def look_at(self, task: str) -> dict[str, Any]:
        found: dict[str, Any] = self.ask("tasks/get", taskId=task, _meta=KNOWS_TASKS)["result"]
        return found

    def close(self) -> None:
        """Hang up, as clients do, and wait for the end."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        assert self.process.wait(60) == 0
        self.process.stdout.close()
