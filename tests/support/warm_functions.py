"""Backends and functions for tests of warm executors."""

from __future__ import annotations

import asyncio
import itertools
import json
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.runner_backend import RunnerBackend
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.conformance.backends.harness import Recorder
from tests.waiting import PATIENCE

SLOTS = 2
numbers = itertools.count(1)


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory outside of /tmp, which a sandbox has for itself."""
    with tempfile.TemporaryDirectory(prefix="blixard-warm-", dir="/var/tmp") as name:  # the test's own
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(params=[SandboxBackend, ProcessBackend], ids=["standard", "minimal"])
async def any_backend(request: pytest.FixtureRequest, place: Path) -> AsyncIterator[RunnerBackend]:
    made: RunnerBackend = request.param(settings_of(place))
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
async def backend(place: Path) -> AsyncIterator[SandboxBackend]:
    made = SandboxBackend(settings_of(place))
    await made.start()
    yield made
    await made.stop()


def settings_of(place: Path) -> BackendSettings:
    scratch = place / "scratch"
    scratch.mkdir()
    return BackendSettings(scratch=scratch, slots=SLOTS, grace_seconds=1.0, processes=32, disk_mb=32)


class Function:
    """Jobs of one spec, one after the other."""

    def __init__(self, backend: RunnerBackend, place: Path, source: str, **options: object) -> None:
        self.code = place / f"code-{next(numbers)}"
        self.code.mkdir()
        (self.code / "jobs.py").write_text(source)
        self._place = place
        self._backend = backend
        memory = options.pop("memory_mb", None)
        self.spec = JobSpec(
            name="test",
            payload=FunctionPayload(function="jobs:job", bundle="code"),
            requirements=JobRequirements(isolation=Isolation.STANDARD, memory_mb=memory),  # type: ignore[arg-type]  # the options of a test
            **{"warm": True, **options},  # type: ignore[arg-type]  # the same
        )

    def execution(self, *arguments: object, namespace: str = "default") -> Execution:
        number = next(numbers)
        return Execution(
            ref=AttemptRef(namespace, f"job_{number}", 1),
            spec=self.spec,
            blobs={"code": self.code},
            arguments=json.dumps([arguments, {}]).encode(),
            output=str(self._place / f"output-{number}"),
        )

    async def end(self, execution: Execution) -> tuple[Outcome, Recorder]:
        observer = Recorder()
        async with asyncio.timeout(PATIENCE):
            return await self._backend.execute(execution, observer), observer

    async def __call__(self, *arguments: object, namespace: str = "default") -> object:
        outcome, observer = await self.end(self.execution(*arguments, namespace=namespace))
        assert outcome.kind is OutcomeKind.COMPLETED, (outcome, observer.stderr)
        return json.loads(bytes(outcome.result or b"null"))
