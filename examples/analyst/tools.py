"""The analyst's tools, which are plain functions that all three frameworks accept."""

from pathlib import Path

import blixard
from blixard.errors import Conflict

INSTRUCTIONS = "Answer the question from sales.csv by running Python. Then publish a report of one sentence."
SALES = "region,amount\nnorth,120\nsouth,340\nnorth,95\nwest,210\n"

app = blixard.App("analyst", installed=True)


async def open_sandbox() -> blixard.AsyncSandbox:
    """Return the job's sandbox. Its name is the same in every attempt, so a replay finds the earlier files."""
    name = f"analyst-{blixard.current_job().id}"
    try:
        return await app.sandbox_async(name, files={"sales.csv": SALES}, idle_timeout=60)
    except Conflict:
        return await blixard.AsyncSandbox.connect(name, client=app.client)


async def delete_sandbox() -> None:
    sandbox = await open_sandbox()
    await sandbox.kill()


async def run_python(code: str) -> str:
    """Run a Python program without network access, and return its output. Files persist between calls."""
    sandbox = await open_sandbox()
    result = await sandbox.commands.run(["python3", "-c", code], timeout=60)
    return (result.stdout + result.stderr + (result.problem or ""))[-10_000:]


def publish(report: str) -> str:
    """Publish the report."""
    path = Path("reports", f"{blixard.current_job().id}.txt")
    path.parent.mkdir(exist_ok=True)
    path.write_text(report)
    return f"published: {report}"
