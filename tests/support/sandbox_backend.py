"""A real sandbox backend, and jobs to run in it."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from blixard.domain.grants import Grants, InputFile
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import CommandPayload, FunctionPayload, Payload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.conformance.backends.harness import DEADLINE, Recorder


@pytest.fixture
def place() -> Iterator[Path]:
    """A closed directory outside of /tmp, which a sandbox has for itself."""
    with tempfile.TemporaryDirectory(prefix="blixard-backend-", dir="/var/tmp") as name:  # the test's own
        yield Path(name)


@pytest.fixture
async def backend(place: Path) -> AsyncIterator[SandboxBackend]:
    made = SandboxBackend(settings_of(place))
    await made.start()
    yield made
    await made.stop()


def settings_of(place: Path, *, lock_fd: int | None = None) -> BackendSettings:
    scratch = place / "scratch"
    scratch.mkdir(exist_ok=True)
    return BackendSettings(scratch=scratch, slots=2, grace_seconds=1.0, processes=32, disk_mb=32, lock_fd=lock_fd)


def execution_of(
    payload: Payload, blobs: dict[str, Path], number: int = 1, inputs: tuple[InputFile, ...] = (), **options: object
) -> Execution:
    needs = JobRequirements(isolation=Isolation.STANDARD, memory_mb=options.pop("memory_mb", None))  # type: ignore[arg-type]  # the options of a test
    spec = JobSpec(name="test", payload=payload, requirements=needs, **options)  # type: ignore[arg-type]  # the same
    return Execution(
        ref=AttemptRef("default", f"job_{number}", 1), spec=spec, blobs=blobs, arguments=b"[[],{}]", inputs=inputs
    )


def function(place: Path, body: str, **options: object) -> Execution:
    code = place / "code"
    code.mkdir(exist_ok=True)
    (code / "jobs.py").write_text(f"def job():\n    {body}\n")
    return execution_of(FunctionPayload(function="jobs:job", bundle="code"), {"code": code}, **options)  # type: ignore[arg-type]  # the same


async def run(backend: SandboxBackend, execution: Execution) -> tuple[Outcome, Recorder]:
    observer = Recorder()
    async with asyncio.timeout(DEADLINE):
        return await backend.execute(execution, observer), observer


async def run_command(backend: SandboxBackend, *argv: str, **options: object) -> tuple[Outcome, Recorder]:
    execution = execution_of(CommandPayload(argv=argv), {}, **options)
    return await run(backend, Execution(ref=execution.ref, spec=execution.spec))


async def evaluate(backend, place, expression, **grants):
    outcome, _ = await run(backend, function(place, f"import os; return {expression}", grants=Grants(**grants)))
    assert outcome.result is not None, outcome.error
    return json.loads(bytes(outcome.result))
