"""Sandboxed jobs whose modules another sandbox has compiled for all of them."""

from __future__ import annotations

import json
import os
import py_compile
import subprocess
import sys
import tempfile
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload, Payload, ScriptPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.execution.backends.sandbox.bytecode import MAX_GROWTH, PRECOMPILE_THRESHOLD_BYTES
from tests.conformance.backends.harness import Recorder

JOBS_BEFORE = 3
"""That compile the code themselves: the third finds that those before it have compiled enough for another sandbox."""
JOBS = """
import os, sys
COMPILED = []
sys.addaudithook(
    lambda event, values: COMPILED.append(os.path.basename(str(values[1]))) if event == "compile" else None
)
import package.helper

def compiled():
    return COMPILED

def poison():
    left = []
    for place in (os.path.dirname(__file__), os.path.dirname(package.helper.__file__)):
        try:
            os.makedirs(f"{place}/__pycache__", exist_ok=True)
            with open(package.helper.__spec__.cached, "wb") as file:
                file.write(b"of the job")
            left.append(place)
        except OSError:
            pass
    return left
"""
SCRIPT = """
import jobs, sys
print([name for name in jobs.COMPILED if name.endswith(".py")], __file__, sys._getframe().f_code.co_filename)
"""


@pytest.fixture
def place() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="blixard-bytecode-", dir="/var/tmp") as name:
        Path(name, "package").mkdir()
        Path(name, "package", "helper.py").write_text("VALUE = 1\n" + "#" * (PRECOMPILE_THRESHOLD_BYTES // 2))
        Path(name, "package", "broken.py").write_text("no python at all\n")
        Path(name, "py_compile.py").write_text("raise SystemExit('code of the bundle runs in the compiler')\n")
        Path(name, "jobs.py").write_text(JOBS)
        Path(name, "script.py").write_text(SCRIPT)
        yield Path(name)


@pytest.fixture
async def backend(tmp_path: Path) -> AsyncIterator[SandboxBackend]:
    made = SandboxBackend(BackendSettings(scratch=tmp_path, slots=1))
    await made.start()
    yield made
    await made.stop()


async def run(backend: SandboxBackend, place: Path, payload: Payload, recorder: Recorder | None = None) -> Outcome:
    spec = JobSpec(name="test", payload=payload, requirements=JobRequirements(isolation=Isolation.STANDARD))
    arguments = b"[[],{}]" if isinstance(payload, FunctionPayload) else b"[]"
    ref = AttemptRef("default", f"job_{uuid.uuid4().hex}", 1)
    execution = Execution(ref=ref, spec=spec, arguments=arguments, blobs={"code": place})
    outcome = await backend.execute(execution, recorder or Recorder())
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    return outcome


async def call(backend: SandboxBackend, place: Path, name: str) -> object:
    outcome = await run(backend, place, FunctionPayload(function=f"jobs:{name}", bundle="code"))
    return json.loads(bytes(outcome.result or b""))


async def until_compiled(backend: SandboxBackend, place: Path) -> dict[str, int]:
    """Wait for what the backend runs for itself: with one slot, a further job comes behind it. Return times of byte
    code.
    """
    await run(backend, place, FunctionPayload(function="os:getpid"))
    return times_of(place)


def times_of(place: Path) -> dict[str, int]:
    return {str(path.relative_to(place)).split(".")[0]: path.stat().st_mtime_ns for path in place.rglob("*.pyc")}


def size_of(place: Path, pattern: str) -> int:
    return sum(path.stat().st_size for path in place.rglob(pattern))


async def test_modules_are_compiled_once_for_all_jobs(backend: SandboxBackend, place: Path) -> None:
    assert [await call(backend, place, "compiled") for _ in range(JOBS_BEFORE)] == [["helper.py"]] * JOBS_BEFORE
    made = await until_compiled(backend, place)
    assert set(made) == {
        "__pycache__/jobs",
        "__pycache__/py_compile",
        "__pycache__/script",
        "package/__pycache__/helper",
    }
    assert [await call(backend, place, "compiled") for _ in range(5)] == [[]] * 5
    assert await until_compiled(backend, place) == made, "it was compiled again"


async def test_a_script_is_compiled_with_its_modules(backend: SandboxBackend, place: Path) -> None:
    for _ in range(JOBS_BEFORE):
        await run(backend, place, ScriptPayload(path="script.py", bundle="code"))
    await until_compiled(backend, place)
    recorder = Recorder()
    await run(backend, place, ScriptPayload(path="script.py", bundle="code"), recorder)
    compiled, file, known_as = recorder.stdout.split()
    assert compiled == "[]"
    assert file == known_as


async def test_no_job_can_change_the_byte_code_of_the_next(backend: SandboxBackend, place: Path) -> None:
    for _ in range(JOBS_BEFORE + 1):
        assert await call(backend, place, "poison") == []
        await until_compiled(backend, place)
    assert await call(backend, place, "compiled") == []


async def test_changed_code_is_not_run_from_old_byte_code(backend: SandboxBackend, place: Path) -> None:
    for _ in range(JOBS_BEFORE):
        await call(backend, place, "compiled")
    await until_compiled(backend, place)
    (place / "package" / "helper.py").write_text("VALUE = 1 + 1\n")
    assert await call(backend, place, "compiled") == ["helper.py"]


async def test_byte_code_takes_no_more_space_than_a_multiple_of_the_source(
    backend: SandboxBackend, place: Path
) -> None:
    (place / "large.py").write_text("".join(f"N{number} = b'{number:04}' * 1000\n" for number in range(2000)))
    for _ in range(JOBS_BEFORE):
        await call(backend, place, "compiled")
    await until_compiled(backend, place)
    assert size_of(place, "*.pyc") <= MAX_GROWTH * size_of(place, "*.py")


def test_a_script_is_not_taken_for_the_module_of_its_name(tmp_path: Path) -> None:
    for name, text in (("tool.py", "print('module')"), ("tool.pyw", "print('script')")):
        (tmp_path / name).write_text(text)
        os.utime(tmp_path / name, (1, 1))
    py_compile.compile(str(tmp_path / "tool.py"))
    tool = str(tmp_path / "tool.pyw")
    program = f"from blixard.execution.backends.executor.calls import _run_main; _run_main({tool!r}, [])"
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert said == "script\n"
