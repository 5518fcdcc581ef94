"""Sandboxes in an event loop, through a client of either kind."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from blixard import AsyncClient, AsyncSandbox, Client, errors, open_client
from blixard.protocol.boxes import ProgramState, SandboxState


@pytest.fixture(params=["async", "blocking"])
async def client(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[AsyncClient | Client]:
    if request.param == "async":
        async with open_client(data_dir=tmp_path / "data") as made:
            yield made
        return
    blocking = Client(lambda: open_client(data_dir=tmp_path / "data"))
    yield blocking
    await asyncio.to_thread(blocking.close)


async def test_all_calls_work_in_an_event_loop(client: AsyncClient | Client, tmp_path: Path) -> None:
    heard: list[str] = []

    async def hear(text: str) -> None:
        await asyncio.sleep(0)
        heard.append(text)

    async with await AsyncSandbox.create(client=client, files={"data/a.csv": "1,2\n"}) as box:
        done, cell = await asyncio.gather(
            box.commands.run("cat a.csv -; exit 3", cwd="data", stdin="in", on_output=hear),
            box.run_code("import sys\nprint('out')\n6 * 7", on_output=hear),
        )
        assert (done.exit_code, done.stdout, cell.stdout, cell.text) == (3, "1,2\nin", "out\n", "42")
        assert sorted("".join(heard)) == sorted("1,2\ninout\n")
        with pytest.raises(errors.CommandFailed):
            await box.commands.run("false", check=True)
        await box.end_context()
        assert (await box.run_code("'sys' in globals()")).text == "False"

        program = await box.commands.run("read word; echo $word", background=True, interactive=True)
        assert await program.exit_code is None
        await program.write("hello\n")
        assert (await program.wait()).stdout == "hello\n"
        assert (await program.read(), await program.exit_code) == ("hello\n", 0)

        await box.files.download("data", tmp_path / "copy")
        await box.files.upload(tmp_path / "copy")
        assert await box.files.read("copy/a.csv") == "1,2\n"
        await box.files.download("copy/a.csv", tmp_path / "single")
        assert (tmp_path / "single").read_text() == "1,2\n"
        assert [view.id for view in await AsyncSandbox.list(client=client)] == [box.id]
        await box.pause()
        assert (await box.info()).state is SandboxState.PAUSED
        assert (await box.resume()).state is SandboxState.RUNNING
        again = await AsyncSandbox.connect(box.id, client=client)
        assert [entry.name for entry in await again.files.list()] == ["copy", "data"]
    assert await AsyncSandbox.list(client=client) == []


async def test_a_cancelled_call_ends_its_command_and_interrupts_its_code(client: AsyncClient | Client) -> None:
    async with await AsyncSandbox.create(client=client) as box:
        for call in (box.commands.run, box.run_code):
            begun = asyncio.Event()
            endless = (
                "echo begun; exec sleep 1000" if call == box.commands.run else "x = 1\nprint('begun')\nwhile True: pass"
            )
            running = asyncio.create_task(call(endless, on_output=lambda _, begun=begun: begun.set()))
            await begun.wait()
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running
        assert (await box.run_code("x")).text == "1"
        (command,) = [view for view in await box.commands.list() if view.argv[-1].startswith("echo begun")]
        assert (await box.commands.connect(command.id).wait()).exit_code == 128 + signal.SIGTERM
        assert command.state is not ProgramState.LOST
