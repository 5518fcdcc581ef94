"""A real process backend, and jobs to run in it."""

from __future__ import annotations

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution, OutputStream
from blixard.execution.backends.process import ProcessBackend
from tests.waiting import PATIENCE

MINIMAL = JobRequirements(isolation=Isolation.MINIMAL)


class Ear:
    def __init__(self) -> None:
        self.started_at: list[int] = []
        self.data = b""

    def started(self, at: int) -> None:
        self.started_at.append(at)

    def called(self, call: JobCall) -> None:
        """Nothing here speaks."""

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        self.data += data


class Jobs:
    """Makes executions of functions; equal sources share one spec."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._number = 0
        self._specs: dict[str, JobSpec] = {}

    def function(self, source: str, *args: object, **options: Any) -> Execution:
        key = repr((source, options))
        digest = f"{abs(hash(source)):064x}"[:64]
        if key not in self._specs:
            (self.root / digest).mkdir(exist_ok=True)
            (self.root / digest / "jobs.py").write_text(source)
            payload = FunctionPayload(function="jobs:job", bundle=digest)
            fields = {"requirements": MINIMAL, **options}
            self._specs[key] = JobSpec(name="test", payload=payload, **fields)
        arguments = json.dumps([list(args), {}]).encode()
        return Execution(ref=self.ref(), spec=self._specs[key], arguments=arguments, blobs={digest: self.root / digest})

    def command(self, *argv: str) -> Execution:
        return Execution(
            ref=self.ref(), spec=JobSpec(name="test", payload=CommandPayload(argv=argv), requirements=MINIMAL)
        )

    def ref(self) -> AttemptRef:
        self._number += 1
        return AttemptRef("default", f"job_{self._number}", 1)


@pytest.fixture
def jobs(tmp_path: Path) -> Jobs:
    return Jobs(tmp_path)


def make(tmp_path: Path, **options: Any) -> ProcessBackend:
    scratch = tmp_path / f"scratch-{uuid.uuid4().hex}"
    scratch.mkdir()
    return ProcessBackend(BackendSettings(scratch=scratch, **{"slots": 2, "grace_seconds": 1.0, **options}))


@pytest.fixture
async def backend(tmp_path: Path) -> AsyncIterator[ProcessBackend]:
    backend = make(tmp_path)
    await backend.start()
    yield backend
    await backend.stop()


async def run(backend: ProcessBackend, execution: Execution) -> Outcome:
    async with asyncio.timeout(PATIENCE):
        return await backend.execute(execution, Ear())


def value(outcome: Outcome) -> Any:
    assert outcome.result is not None, outcome
    return json.loads(bytes(outcome.result))
