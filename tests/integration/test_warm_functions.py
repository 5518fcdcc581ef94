"""Functions that are kept warm in a sandbox: what they share with jobs of the same spec, and with no others."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.job_io.job_call import JobReply
from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends import attempt, runner_backend
from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.runner_backend import RunnerBackend
from blixard.execution.backends.sandbox import backend as sandbox
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.conformance.backends.harness import Recorder, left
from tests.support.warm_functions import SLOTS, Function, any_backend, backend, place
from tests.waiting import PATIENCE, until_async

__all__ = ["any_backend", "backend", "place"]

COUNTER = """
import os
calls = []

def job(*given):
    calls.append(given)
    return len(calls)
"""


async def test_only_jobs_of_the_same_spec_and_namespace_meet(any_backend: RunnerBackend, place: Path) -> None:
    one = Function(any_backend, place, COUNTER)
    assert [await one(), await one()] == [1, 2]
    for options in (
        {"environment": {"KEY": "secret"}},
        {"grants": Grants(network=True)},
        {"timeout": 7.0},
        {"warm": "fork"},
    ):
        other = Function(any_backend, place, COUNTER, **options)
        other.code = one.code
        assert await other() == 1, options
    assert await one(namespace="another") == 1


async def test_each_fork_has_its_own_memory(any_backend: RunnerBackend, place: Path) -> None:
    source = """
import os, random, time
imported = time.time_ns()
calls = []

def job():
    calls.append(1)
    os.environ["LEFT"] = "x"
    open("left", "w").write("x")
    return [imported, len(calls), random.random()]
"""
    function = Function(any_backend, place, source, warm="fork")
    found = [await function() for _ in range(5)]
    assert len({imported for imported, _, _ in found}) <= SLOTS  # type: ignore[misc]  # lists, as the function says
    assert {calls for _, calls, _ in found} == {1}  # type: ignore[misc]  # the same
    assert len({number for _, _, number in found}) == 5  # type: ignore[misc]  # the same


@pytest.fixture
def calls_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let calls wait in an executor however long they take, as quick ones do."""
    monkeypatch.setattr(attempt, "PIPELINE_SECONDS", 1000.0)
    # A tick moves the calls behind a slow one to another executor, where they run after calls submitted later.
    monkeypatch.setattr(runner_backend, "TICK_SECONDS", 1000.0)


@pytest.mark.usefixtures("calls_wait")
async def test_a_fork_has_no_arguments_of_calls_that_wait_behind_it(any_backend: RunnerBackend, place: Path) -> None:
    source = """
import re

def job(number, mark):
    found = []
    if number == 0:
        return found
    with open("/proc/self/maps") as maps, open("/proc/self/mem", "rb", 0) as memory:
        for line in maps:
            place, mode = line.split()[:2]
            if mode.startswith("rw"):
                start, end = (int(word, 16) for word in place.split("-"))
                memory.seek(start)
                found += map(int, re.findall(rb"waits-([0-9]+)-", memory.read(end - start)))
    return max(found)
"""
    function = Function(any_backend, place, source, warm="fork")
    await function(0, "")  # the first call tells how long others take
    found = await asyncio.gather(*(function(number, f"waits-{number}-") for number in range(1, 13)))
    assert found == list(range(1, 13))


@pytest.mark.usefixtures("calls_wait")
async def test_a_fork_that_waits_for_a_reply_takes_no_other_call(any_backend: RunnerBackend, place: Path) -> None:
    source = "import blixard\ndef job(number): return number and blixard.current_job().ask('echo', number)\n"
    function = Function(any_backend, place, source, warm="fork")

    async def ask(number: int) -> object:
        execution, observer = function.execution(number), Recorder()
        observer.answer = lambda call: any_backend.reply(execution.ref, JobReply(call.number, call.payload))
        async with asyncio.timeout(PATIENCE):
            return json.loads(bytes((await any_backend.execute(execution, observer)).result or b"null"))

    await ask(0)
    assert await asyncio.gather(*map(ask, range(1, 41))) == list(range(1, 41))


async def test_a_call_ends_with_the_process_that_it_was_forked_from(any_backend: RunnerBackend, place: Path) -> None:
    source = """
import os, signal, time
def job(path):
    if os.path.exists(path):
        return "ended"
    os.kill(os.getppid(), signal.SIGKILL)
    time.sleep(1000)
"""
    function = Function(any_backend, place, source, warm="fork")
    outcome, _ = await function.end(function.execution("/nowhere"))
    assert outcome.kind is OutcomeKind.FAILED
    assert await function("/") == "ended"


@pytest.mark.parametrize("warm", [True, "fork"])
async def test_shared_memory_and_message_queues_are_gone_with_their_job(
    backend: SandboxBackend, place: Path, warm: bool | str
) -> None:
    source = """
import ctypes, os
libc = ctypes.CDLL(None)
CREATE = 0o1600
make = {
    "memory": lambda flags: libc.shmget(7, 100, flags),
    "semaphores": lambda flags: libc.semget(7, 1, flags),
    "messages": lambda flags: libc.msgget(7, flags),
    "queue": lambda flags: libc.mq_open(b"/queue", os.O_RDWR | (os.O_CREAT if flags else 0), 0o600, None),
}

def job(kind):
    was_there = make[kind](0) >= 0
    return was_there, make[kind](CREATE) >= 0
"""
    function = Function(backend, place, source, warm=warm)
    kinds = ("memory", "semaphores", "messages", "queue")
    found = {kind: [await function(kind) for _ in range(2)] for kind in kinds}
    assert found == {kind: [[False, kind != "queue"]] * 2 for kind in kinds}


@pytest.mark.parametrize(
    "keeps",
    [
        "import threading, time\nthreading.Thread(target=time.sleep, args=(1000,), daemon=True).start()",
        "import socket\nline = socket.socketpair()",
        "import random\nrandom = random.Random()",
    ],
    ids=["thread", "connection", "random-numbers"],
)
async def test_a_module_that_a_fork_would_break_is_imported_by_each_job(
    backend: SandboxBackend, place: Path, keeps: str
) -> None:
    function = Function(
        backend, place, f"import time\n{keeps}\nat = time.time_ns()\ndef job(): return at\n", warm="fork"
    )
    assert len({await function() for _ in range(3)}) == 3


@pytest.mark.parametrize("warm", [True, "fork"])
async def test_granted_files_in_the_working_directory_stay(
    backend: SandboxBackend, place: Path, warm: bool | str
) -> None:
    here = place / "here"
    (here / "data" / "deep").mkdir(parents=True)
    (here / "data" / "deep" / "file").write_text("mine")
    (here / "below").mkdir()
    (here / "below" / "notes").write_text("mine")
    source = """
import os
def job(number):
    found = sorted(os.listdir()), os.listdir("below")
    if number % 2:
        open("left", "w").write("x")
    open("below/left", "w").write("x")
    open(f"data/new-{number}", "w").write("x")
    return [*found, open("data/deep/file").read()]
"""
    data, notes = str(here / "data"), str(here / "below" / "notes")
    grants = Grants(read=(notes,), write=(data,), here=str(here))
    function = Function(backend, place, source, warm=warm, grants=grants)
    for number in range(4):
        found, below, text = await function(number)  # type: ignore[misc]  # a list, as the function says
        assert (found, below, text) == (["below", "data", "out"], ["notes"], "mine")
    assert (here / "data" / "deep" / "file").read_text() == "mine"
    assert {path.name for path in (here / "data").iterdir()} == {"deep", *(f"new-{number}" for number in range(4))}


async def test_a_job_that_moves_what_was_granted_ends_its_sandbox(backend: SandboxBackend, place: Path) -> None:
    here = place / "here"
    (here / "below" / "data").mkdir(parents=True)
    (here / "below" / "data" / "file").write_text("mine")
    source = "import os\ndef job(): os.rename('below', 'moved'); return os.listdir('moved/data')\n"
    grants = Grants(write=(str(here / "below" / "data"),), here=str(here))
    function = Function(backend, place, source, grants=grants)
    assert [await function() for _ in range(3)] == [["file"]] * 3
    assert (here / "below" / "data" / "file").read_text() == "mine"


async def test_files_in_out_are_those_of_their_job(backend: SandboxBackend, place: Path) -> None:
    function = Function(backend, place, "def job(name): open(f'out/{name}', 'w').write(name)\n")
    executions = [function.execution(name) for name in "abcdef"]
    ends = await asyncio.gather(*map(function.end, executions))
    kept = [left(execution, outcome) for execution, (outcome, _) in zip(executions, ends, strict=True)]
    assert kept == [{name: name.encode()} for name in "abcdef"]


async def test_changed_code_at_the_same_place_gets_a_new_sandbox(backend: SandboxBackend, place: Path) -> None:
    """The worker may have removed the bundle meanwhile, and fetched it again."""
    function = Function(backend, place, COUNTER)
    assert [await function(), await function()] == [1, 2]
    shutil.copytree(function.code, place / "copy")
    shutil.rmtree(function.code)
    (place / "copy").rename(function.code)
    assert await function() == 1


async def test_idle_sandboxes_end_and_make_room(
    backend: SandboxBackend, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    functions = [Function(backend, place, COUNTER) for _ in range(4 * SLOTS)]
    for function in functions:
        assert await function() == 1
        await until_async(lambda: len(backend._executors) <= SLOTS, "more warm sandboxes than slots")
    assert await functions[-1]() == 2
    monkeypatch.setattr(SandboxBackend, "idle_seconds", 0.2)
    backend._stop_idle(0.2)
    await functions[0]()
    await until_async(lambda: not backend._executors, "a warm sandbox did not end")
    assert sandbox.WARM_SECONDS <= 120


@pytest.mark.parametrize("warm", [True, "fork"])
async def test_only_the_job_that_needs_too_much_memory_fails(
    backend: SandboxBackend, place: Path, warm: bool | str
) -> None:
    function = Function(backend, place, "def job(mb): return len(b'x' * (mb << 20))\n", warm=warm, memory_mb=200)
    executions = [function.execution(mb) for mb in (1, 400, 1, 1, 400, 1)]
    ends = await asyncio.gather(*map(function.end, executions))
    errors = [None if outcome.error is None else outcome.error.type for outcome, _ in ends]
    assert errors == [None, "MemoryLimit", None, None, "MemoryLimit", None]


@pytest.mark.parametrize("warm", [False, True, "fork"])
async def test_only_a_job_with_a_process_of_its_own_tells_how_long_it_took_to_start(
    backend: SandboxBackend, place: Path, warm: bool | str
) -> None:
    source = "import time\ntime.sleep(0.2)\ndef job(): time.sleep(0.1)\n"
    function = Function(backend, place, source, warm=warm)
    outcome, _ = await function.end(function.execution())
    if warm:
        assert outcome.times is None
    else:
        assert outcome.times is not None
        assert outcome.times.starting >= 0.2
        assert outcome.times.running >= 0.1


async def test_a_second_spec_that_waits_gets_its_turn(backend: SandboxBackend, place: Path) -> None:
    slow = Function(backend, place, "import time\ndef job(): time.sleep(0.05)\n")
    quick = Function(backend, place, "def job(): return 7\n", warm=False)
    many = asyncio.gather(*(slow() for _ in range(20)))
    assert await quick() == 7
    await many


async def test_a_full_disk_is_named_whatever_the_error(backend, place):
    source = """
import os
def job():
    os.write(os.open("out/a", os.O_CREAT | os.O_WRONLY), bytes(20 << 20))
    os.write(os.open("out/b", os.O_CREAT | os.O_WRONLY), bytes(20 << 20))
    raise RuntimeError("unexpected position")
"""
    function = Function(backend, place, source)
    outcome, _ = await function.end(function.execution())
    assert "sandbox.disk" in outcome.error.hint
    assert "memory_mb" in outcome.error.hint


@pytest.mark.parametrize("any_backend", [ProcessBackend], indirect=True)
@pytest.mark.parametrize("options", [{"warm": True}, {"warm": "fork"}, {"warm": False, "memory_mb": 512}])
async def test_files_that_a_cleaner_deletes_from_the_copy_are_restored(any_backend, place, options):
    source = "import os\ndef job():\n    return open(os.path.dirname(__file__) + '/data/text').read()"
    function = Function(any_backend, place, source, **options)
    (function.code / "data").mkdir()
    (function.code / "data/text").write_text("kept")
    for _ in range(3):
        assert await function() == "kept"
        copies = list(place.glob(f"{function.code.name}-*/*/data/text"))
        assert copies
        for copy in copies:
            copy.unlink()
            copy.parent.rmdir()
