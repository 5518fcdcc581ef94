"""An installed app whose tools record each call in the file ``events``. A test appends one of the files ``with_*.py``.

That file defines ``async def run_agent(prompt)``. Its agent has the tools ``work`` and ``refund``, which needs an
approval, emits its text, and returns it. The environment names the provider.
"""

import asyncio
import os
from pathlib import Path

import blixard

HOME = Path(__file__).parent
app = blixard.App("shop", installed=True)


async def record(event):
    with (HOME / "events").open("a") as file:
        file.write(f"{event} {os.getpid()}\n")
    while (HOME / f"closed-{event}").exists():  # noqa: ASYNC110 -- another process opens it
        await asyncio.sleep(0.02)


async def work(name: str) -> str:
    """Do a piece of work."""
    await record(name)
    return name


async def refund() -> str:
    """Refund the order."""
    await record("refund")
    return "refunded"


@app.job(retries=0)
async def ask(prompt):
    await record("job")
    return await run_agent(prompt)  # noqa: F821 -- it is appended
