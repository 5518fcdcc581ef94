"""`blixard mcp` with the official client, in both generations of the protocol."""

from __future__ import annotations

import asyncio
from pathlib import Path

import mcp
import pytest

from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.mcp_agent import BLIXARD

DRAW = "import matplotlib.pyplot as plt\nprint('drawing')\nplt.plot([1, 3, 2])\nplt.show()"


@pytest.mark.parametrize(
    ("mode", "is_remote"),
    [
        ("legacy", False),
        ("2026-07-28", True),
        pytest.param("legacy", True, marks=pytest.mark.release),
        pytest.param("2026-07-28", False, marks=pytest.mark.release),
    ],
)
def test_the_official_client_works_with_code_and_sees_figures(tmp_path: Path, mode: str, is_remote: bool) -> None:
    told: list[str | None] = []

    async def hear(progress: float, total: float | None, message: str | None) -> None:
        told.append(message)

    async def work(server: mcp.StdioServerParameters | str) -> None:
        async with mcp.Client(server, mode=mode) as client:
            assert "run_code" in [tool.name for tool in (await client.list_tools()).tools]
            drawn = await client.call_tool("run_code", {"code": DRAW}, progress_callback=hear)
            assert [part.type for part in drawn.content] == ["text", "image", "text"]
            assert (await client.call_tool("run_command", {})).is_error
            with pytest.raises(mcp.MCPError, match="unknown tool 'fly'"):
                await client.call_tool("fly", {})

    if is_remote:
        with running(tmp_path / "data") as started, own_user.forwarded(started.socket) as url:
            asyncio.run(work(f"{url}/mcp"))
    else:
        words = ["--data-dir", str(tmp_path / "data"), "mcp"]
        asyncio.run(work(mcp.StdioServerParameters(command=BLIXARD, args=words, cwd=tmp_path)))
    assert "drawing" in told
