"""A sandbox backend for jobs that import libraries."""

from __future__ import annotations

import json
import tempfile
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.conformance.backends.harness import Recorder

JOBS = """
import sys
WAS_LOADED = "pandas" in sys.modules
import gc, os
import numpy, pandas

def was_loaded():
    return WAS_LOADED

def draw():
    return [float(numpy.random.random()), float(numpy.random.default_rng().random())]

def multiply():
    ones = numpy.ones((400, 400))
    return float((ones @ ones).sum())

def spoil():
    numpy.spoiled = pandas.spoiled = sys.spoiled = "secret-of-the-first"
    numpy.seterr(all="raise")
    pandas.set_option("display.max_rows", 7)
    for place in ("/tmp/left", "/dev/shm/left", "left"):
        with open(place, "w") as file:
            file.write("secret-of-the-first")
    if os.fork() == 0:
        os.setsid()
        while True:
            os.getppid()

def look():
    marks = [hasattr(module, "spoiled") for module in (numpy, pandas, sys)]
    settings = [numpy.geterr()["over"], pandas.get_option("display.max_rows")]
    files = [os.listdir(place) for place in ("/tmp", "/dev/shm", ".")]
    return marks, settings, files, [name for name in os.listdir("/proc") if name.isdigit()]
"""


@pytest.fixture
def place() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(
        prefix="blixard-libraries-", dir="/var/tmp"
    ) as name:  # a sandbox has a /tmp for itself
        Path(name, "jobs.py").write_text(JOBS)
        yield Path(name)


@pytest.fixture
async def backend(tmp_path: Path) -> AsyncIterator[SandboxBackend]:
    made = SandboxBackend(BackendSettings(scratch=tmp_path, slots=1))
    await made.start()
    yield made
    await made.stop()


async def run(
    backend: SandboxBackend, place: Path, name: str, grants: Grants | None = None, **environment: str
) -> Outcome:
    needs = JobRequirements(isolation=Isolation.STANDARD)
    payload = FunctionPayload(function=f"jobs:{name}", bundle="code")
    spec = JobSpec(name="test", payload=payload, requirements=needs, environment=environment, grants=grants or Grants())
    ref = AttemptRef("default", f"job_{uuid.uuid4().hex}", 1)
    execution = Execution(ref=ref, spec=spec, arguments=b"[[],{}]", blobs={"code": place})
    return await backend.execute(execution, Recorder())


async def answer(backend: SandboxBackend, place: Path, name: str, **environment: str) -> object:
    outcome = await run(backend, place, name, **environment)
    assert outcome.result is not None, outcome
    return json.loads(bytes(outcome.result))
