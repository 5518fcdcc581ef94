"""Whoever has read nothing but the README gives an agent a sandbox, and goes on the next day. The official client plays
the agent.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import datetime as dt
import shlex
from pathlib import Path

import apsw
import mcp

from tests.support.mcp_agent import BLIXARD

README = Path(__file__).parents[2] / "README.md"
ANALYSE = """
import csv
import matplotlib.pyplot as plt

sold = {row["month"]: int(row["apples"]) for row in csv.DictReader(open("sales.csv"))}
plt.bar(sold.keys(), sold.values())
plt.savefig("sales.png")
plt.show()
max(sold, key=sold.get)
"""


def connected(project: Path, home: Path) -> mcp.Client:
    """Start what the README tells an agent to start, in the person's project."""
    (line,) = [line for line in README.read_text().splitlines() if line.startswith("claude mcp add")]
    command, *words = shlex.split(line.partition(" -- ")[2].replace("$PWD", str(project)))
    assert command == "blixard"
    environment = {"HOME": str(home), "PATH": str(Path(BLIXARD).parent)}
    return mcp.Client(mcp.StdioServerParameters(command=BLIXARD, args=words, cwd=project, env=environment))


async def use(agent: mcp.Client, tool: str, **arguments: object) -> list[object]:
    said = await agent.call_tool(tool, arguments)
    assert not said.is_error, said
    return [getattr(part, "text", None) or base64.b64decode(part.data) for part in said.content]


def let_a_night_pass(home: Path) -> None:
    """Make the sandbox believe that it was last used yesterday."""
    (path,) = home.rglob("blixard.db")
    yesterday = (dt.datetime.now(dt.UTC) - dt.timedelta(days=1)).isoformat()
    with contextlib.closing(apsw.Connection(str(path))) as store:
        store.set_busy_timeout(60_000)
        store.execute("UPDATE sandboxes SET body = json_set(body, '$.record.used_at', ?)", (yesterday,))
        assert store.changes() == 1


def test_an_agent_analyses_a_file_and_goes_on_the_next_day(tmp_path: Path) -> None:
    project, home = tmp_path / "project", tmp_path / "home"
    project.mkdir()
    home.mkdir()
    (project / "sales.csv").write_text("month,apples\nMay,3\nJune,12\nJuly,7\n")

    async def first_day() -> None:
        async with connected(project, home) as agent:
            await use(agent, "copy_in", source="sales.csv")
            _, *images, end = await use(agent, "run_code", code=ANALYSE)
            assert any(isinstance(image, bytes) and image.startswith(b"\x89PNG") for image in images)
            assert end == "done"

    async def next_day() -> None:
        async with connected(project, home) as agent:
            (listed,) = await use(agent, "list_files")
            assert [line.split("\t")[0] for line in str(listed).splitlines()] == ["sales.csv", "sales.png"]
            said = await use(agent, "run_code", code="len(open('sales.csv').readlines())")
            assert "4" in str(said[0]).splitlines()
            await use(agent, "copy_out", source="sales.png", target="sales.png")

    asyncio.run(first_day())
    let_a_night_pass(home)
    asyncio.run(next_day())
    assert (project / "sales.png").read_bytes().startswith(b"\x89PNG")
