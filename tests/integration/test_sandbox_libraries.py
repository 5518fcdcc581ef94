"""Sandboxed jobs whose process begins with numpy or pandas loaded: they find what they would have imported, and nothing
of each other.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from blixard.domain.grants import Grants
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import FunctionPayload, ScriptPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.runner import Runner
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.conformance.backends.harness import Recorder
from tests.support.preloading import answer, backend, place, run

__all__ = ["backend", "place"]

UNTOUCHED = [[False, False, False], ["warn", 60], [[], [], ["out"]], ["1", "2"]]


async def test_a_job_finds_its_libraries_loaded(backend: SandboxBackend, place: Path) -> None:
    assert await answer(backend, place, "was_loaded", COLOUR="blue") is True
    assert await answer(backend, place, "multiply") == 400.0**3, "its threads were made anew"


async def test_a_variable_that_libraries_read_at_import_is_heard(backend: SandboxBackend, place: Path) -> None:
    assert await answer(backend, place, "was_loaded", OMP_NUM_THREADS="1") is False


async def test_a_setting_of_the_job_s_file_holds_when_libraries_are_imported(
    backend: SandboxBackend, place: Path
) -> None:
    (place / "jobs.py").write_text(
        "import os\nos.environ['OPENBLAS_NUM_THREADS'] = '1'\nimport numpy\n"
        "def count_threads(): return len(os.listdir('/proc/self/task'))\n"
    )
    assert await answer(backend, place, "count_threads") == 1


async def test_jobs_draw_different_random_numbers(backend: SandboxBackend, place: Path) -> None:
    first, second = [await answer(backend, place, "draw") for _ in range(2)]
    assert isinstance(first, list)
    assert isinstance(second, list)
    assert len({*first, *second}) == 4


async def test_nothing_that_a_job_does_reaches_the_next_one(backend: SandboxBackend, place: Path) -> None:
    assert await answer(backend, place, "look") == UNTOUCHED
    assert (await run(backend, place, "spoil")).kind is OutcomeKind.COMPLETED
    assert await answer(backend, place, "look") == UNTOUCHED


async def test_a_job_s_own_module_comes_before_a_library_of_that_name(backend: SandboxBackend, place: Path) -> None:
    (place / "numpy.py").write_text("OWNER = 'the job'\n")
    (place / "jobs.py").write_text("import numpy\ndef owner(): return numpy.OWNER\n")
    assert await answer(backend, place, "owner") == "the job"
    assert await answer(backend, place, "owner") == "the job"


async def test_a_module_beside_a_script_comes_before_a_library_of_that_name(
    backend: SandboxBackend, place: Path
) -> None:
    (place / "tools").mkdir()
    (place / "tools" / "numpy.py").write_text("OWNER = 'the job'\n")
    (place / "tools" / "run.py").write_text("import numpy\nprint(numpy.OWNER)\n")
    payload = ScriptPayload(path="tools/run.py", bundle="code")
    spec = JobSpec(name="test", payload=payload, requirements=JobRequirements(isolation=Isolation.STANDARD))
    recorder = Recorder()
    execution = Execution(ref=AttemptRef("default", "job", 1), spec=spec, arguments=b"[]", blobs={"code": place})
    await backend.execute(execution, recorder)
    assert recorder.stdout == "the job\n"


async def test_libraries_are_loaded_ahead_with_and_without_network(backend: SandboxBackend, place: Path) -> None:
    server = socket.create_server(("127.0.0.1", 0))
    look = f"WAS_LOADED, socket.socket().connect_ex({server.getsockname()}) == 0"
    with (place / "jobs.py").open("a") as file:
        file.write(f"\nimport socket\ndef reach(): return {look}\n")
    for network in (False, True, False):
        outcome = await run(backend, place, "reach", Grants(network=network))
        assert json.loads(bytes(outcome.result or b"")) == [True, network]
    server.close()


async def test_the_death_of_the_process_with_the_libraries_loses_nothing_that_waits(
    backend: SandboxBackend, place: Path
) -> None:
    assert await answer(backend, place, "was_loaded") is True
    assert backend._zygotes._main is not None
    (branch,) = psutil.Process(backend._zygotes._main.pid).children()
    branch.send_signal(signal.SIGKILL)
    assert await answer(backend, place, "was_loaded") is True


async def test_warm_executors_start_a_slow_preload_only_when_they_outnumber_the_slots(tmp_path, place, monkeypatch):
    (place / "jobs.py").write_text("import apsw\ndef job(): ...")
    requested, spawn = [], Runner.spawn

    def record(runner, zygote, launch, *rest):
        requested.append(launch.libraries)
        return spawn(runner, zygote, launch, *rest)

    monkeypatch.setattr(Runner, "spawn", record)
    backend = SandboxBackend(BackendSettings(scratch=tmp_path, slots=2))
    await backend.start()
    needs, payload = JobRequirements(isolation=Isolation.STANDARD), FunctionPayload(function="jobs:job", bundle="code")
    spec = JobSpec(name="test", payload=payload, requirements=needs, warm=True)
    try:
        for namespace in "abc":  # Namespaces never share an executor.
            ref = AttemptRef(namespace, "job_warm", 1)
            execution = Execution(ref=ref, spec=spec, arguments=b"[[],{}]", blobs={"code": place})
            assert (await backend.execute(execution, Recorder())).error is None
    finally:
        await backend.stop()
    assert requested == [(), (), ("apsw",)]


async def test_a_job_imports_what_could_not_be_loaded_ahead(
    backend: SandboxBackend, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "blixard.execution.backends.sandbox.backend.find_preload_libraries", lambda *_, **__: ("no_such_library",)
    )
    for _ in range(2):
        assert await answer(backend, place, "was_loaded") is False


def test_a_process_that_cannot_load_them_is_heard_although_a_request_waits_in_its_line() -> None:
    program = """
import os
from blixard.system.packet_socket import create_socket_pair
from blixard.execution.backends.zygote.messages import Outside
from blixard.execution.backends.zygote.server import Zygote

backend, line = create_socket_pair()
zygote = Zygote(line, None)
outside = Outside((), ("no_such_library",))
assert zygote._forward(outside, b"a request", ())
(branch,) = zygote._branches.values()
os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
zygote._on_readable(branch)
assert not zygote._forward(outside, b"a request", ()), "another process tries to load them"
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("code", "is_fit"),
    [
        ("", True),
        ("import threading, time; threading.Thread(target=time.sleep, args=(600,), daemon=True).start()", False),
        ("1 / 0", False),
    ],
)
def test_a_library_that_fails_or_leaves_threads_is_not_loaded_ahead(tmp_path: Path, code: str, is_fit: bool) -> None:
    (tmp_path / "library.py").write_text(code)
    program = (
        "from blixard.execution.backends.zygote.libraries import load_libraries; print(load_libraries(['library']))"
    )
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])}
    said = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    assert said.stdout == f"{is_fit}\n"
