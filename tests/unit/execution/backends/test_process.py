"""What is ProcessBackend's own: pipelines, rebalancing, recycling, and every process that may die by violence."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import uuid
from collections import Counter
from pathlib import Path

import msgspec
import psutil
import pytest

from blixard.domain.grants import Grants, InputFile
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload, ScriptPayload, WasmPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules.limits import KIB, MAX_CALL_BYTES
from blixard.domain.spec import JobSpec
from blixard.errors import NotSupportedHere
from blixard.execution.backends import shortage
from blixard.execution.backends.attempt import MAX_PIPELINE, MAX_SPAWNS, CallDurationTracker
from blixard.execution.backends.contract import Execution, StopReason
from blixard.execution.backends.executor.main import MAX_CALLS
from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.zygote import client as zygote_client
from blixard.execution.backends.zygote.client import ZygoteClient
from blixard.execution.backends.zygote.messages import Launch, Role, SpawnFailed, encode
from blixard.system.packet_socket import create_socket_pair
from tests.seeds import seeded
from tests.support.process_backend import MINIMAL, Ear, Jobs, backend, jobs, make, run, value
from tests.waiting import PATIENCE, until_async

__all__ = ["backend", "jobs"]

PIDS = "import os\ndef job(): return [os.getpid(), os.getppid()]\n"
GATE = """
import os, time
def job(gate, log, i):
    if log:
        with open(log, "a") as file: file.write(f"{i}\\n")
    while gate and not os.path.exists(gate): time.sleep(0.005)
    return i
"""


def begin(backend: ProcessBackend, execution: Execution) -> asyncio.Task[Outcome]:
    return asyncio.create_task(backend.execute(execution, Ear()))


def is_alive(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def zygote_of(backend: ProcessBackend) -> int:
    assert backend._zygotes._main is not None
    assert backend._zygotes._main.pid is not None
    return backend._zygotes._main.pid


@pytest.mark.integration
def test_the_pipeline_is_as_deep_as_the_pace_allows() -> None:
    pace = CallDurationTracker()
    assert pace.depth == 1
    pace.record(0.000_01)
    assert pace.depth == MAX_PIPELINE
    for _ in range(50):
        pace.record(0.000_5)
    assert pace.depth == 4
    pace.record_elapsed(0.02)
    assert pace.depth == 1
    for _ in range(50):
        pace.record(0.0)
    assert pace.depth == MAX_PIPELINE


@pytest.mark.integration
async def test_a_long_job_does_not_hold_up_those_behind_it(backend: ProcessBackend, jobs: Jobs, tmp_path: Path) -> None:
    await asyncio.gather(*(run(backend, jobs.function(GATE, "", "", i)) for i in range(300)))
    gate = tmp_path / "gate"
    blocked = begin(backend, jobs.function(GATE, str(gate), "", -1))
    behind = [begin(backend, jobs.function(GATE, "", "", i)) for i in range(60)]
    async with asyncio.timeout(PATIENCE):
        assert [value(await job) for job in behind] == list(range(60))
    assert not blocked.done()
    gate.touch()
    assert value(await blocked) == -1


async def test_a_crash_runs_no_job_twice_and_none_never(backend: ProcessBackend, jobs: Jobs, tmp_path: Path) -> None:
    log = tmp_path / "log"
    source = """
import os
def job(log, i):
    with open(log, "a") as file: file.write(f"{i}\\n")
    if i % 50 == 49: os.abort()
    return i
"""
    outcomes = await asyncio.gather(*(run(backend, jobs.function(source, str(log), i)) for i in range(500)))
    crashed = [i for i, outcome in enumerate(outcomes) if outcome.kind is OutcomeKind.FAILED]
    assert crashed == list(range(49, 500, 50))
    assert {outcome.exit_code for outcome in outcomes if outcome.kind is OutcomeKind.FAILED} == {128 + signal.SIGABRT}
    assert Counter(map(int, log.read_text().split())) == Counter(range(500))


@pytest.mark.integration
async def test_an_executor_is_replaced_after_its_share_of_calls(tmp_path: Path, jobs: Jobs) -> None:
    backend = make(tmp_path, slots=1)
    await backend.start()
    try:
        first = value(await run(backend, jobs.function(PIDS)))[0]
        todo = iter(range(MAX_CALLS))

        async def some() -> None:
            for _ in todo:
                assert (await run(backend, jobs.function(PIDS))).kind is OutcomeKind.COMPLETED

        await asyncio.gather(*(some() for _ in range(200)))
        last = value(await run(backend, jobs.function(PIDS)))[0]
    finally:
        await backend.stop()
    assert first != last
    assert not is_alive(first)


@pytest.mark.integration
async def test_an_executor_that_grew_is_replaced(tmp_path: Path, jobs: Jobs) -> None:
    backend = make(tmp_path, slots=1)
    await backend.start()
    try:
        source = "import os\ndef job(n):\n    b'x' * n\n    return os.getpid()\n"
        pids = [value(await run(backend, jobs.function(source, n))) for n in (1, 1, 400_000_000, 1)]
    finally:
        await backend.stop()
    assert pids[0] == pids[1] == pids[2] != pids[3]


@pytest.mark.integration
@pytest.mark.parametrize(
    "trace",
    [
        "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))",
        "import threading, time; threading.Thread(target=time.sleep, args=(600,), daemon=True).start()",
        "import subprocess; subprocess.Popen(['sleep', '600'])",
        "keep.extend(open('/dev/null') for _ in range(100))",
    ],
)
async def test_what_cannot_be_put_back_costs_the_executor(tmp_path: Path, jobs: Jobs, trace: str) -> None:
    backend = make(tmp_path, slots=1)
    await backend.start()
    try:
        source = f"import os\nkeep = []\ndef job(dirty):\n    if dirty:\n        {trace}\n    return os.getpid()\n"
        pids = [value(await run(backend, jobs.function(source, dirty))) for dirty in (0, 1, 0)]
    finally:
        await backend.stop()
    assert pids[0] == pids[1] != pids[2]
    assert not is_alive(pids[0])


@pytest.mark.integration
async def test_an_idle_executor_makes_room_for_other_code(tmp_path: Path, jobs: Jobs) -> None:
    backend = make(tmp_path, slots=1)
    await backend.start()
    try:
        first = value(await run(backend, jobs.function(PIDS)))[0]
        second = value(await run(backend, jobs.function(PIDS + "# other code\n")))[0]
        assert first != second
        await until_async(lambda: not is_alive(first), "the idle executor to end")
    finally:
        await backend.stop()


@pytest.mark.integration
async def test_the_death_of_the_zygote_loses_what_ran_and_nothing_else(
    backend: ProcessBackend, jobs: Jobs, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    gate = str(tmp_path / "never")
    running = [begin(backend, jobs.function(GATE, gate, str(log), i)) for i in range(2)]
    waiting = [begin(backend, jobs.function(GATE, "", str(log), i)) for i in range(2, 20)]
    await until_async(lambda: log.exists() and len(log.read_text().split()) == 2, "two jobs to run")
    old = zygote_of(backend)
    os.kill(old, signal.SIGKILL)
    async with asyncio.timeout(PATIENCE):
        assert [(await job).kind for job in running] == [OutcomeKind.LOST] * 2
        assert [value(await job) for job in waiting] == list(range(2, 20))
    assert zygote_of(backend) != old
    assert Counter(map(int, log.read_text().split())) == Counter(range(20))


async def test_the_death_of_a_supervisor_ends_its_job_as_lost(backend: ProcessBackend, jobs: Jobs) -> None:
    worker, supervisor = value(await run(backend, jobs.function(PIDS)))
    os.kill(supervisor, signal.SIGKILL)
    await until_async(lambda: not is_alive(worker), "the executor to die with its supervisor")
    ran = begin(backend, jobs.command("sleep", "600"))
    await until_async(lambda: bool(sleepers(backend)), "the command to start")
    (sleeper,) = sleepers(backend)
    os.kill(sleeper.ppid(), signal.SIGKILL)
    async with asyncio.timeout(PATIENCE):
        assert (await ran).kind is OutcomeKind.LOST
    await until_async(lambda: not sleepers(backend), "the command to be ended")
    assert value(await run(backend, jobs.function(PIDS)))


def sleepers(backend: ProcessBackend) -> list[psutil.Process]:
    found = psutil.Process(zygote_of(backend)).children(recursive=True)
    return [process for process in found if is_alive(process.pid) and name_of(process) == "sleep"]


def name_of(process: psutil.Process) -> str:
    try:
        return process.name()
    except psutil.NoSuchProcess:  # it has ended since
        return ""


HOST = """
import asyncio, sys
from pathlib import Path
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.system.packet_socket import create_socket_pair
from blixard.execution.backends.process import ProcessBackend
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.errors import NotSupportedHere

class Ear:
    def started(self, at): pass
    def called(self, call): pass
    def output(self, at, stream, data): print(data.decode(), end="", flush=True)

async def main():
    backend = ProcessBackend(BackendSettings(scratch=Path(sys.argv[1]), slots=2))
    await backend.start()
    spec = JobSpec(name="x", payload=CommandPayload(argv=(sys.executable, "-c", sys.argv[2], sys.argv[3])),
                   requirements=JobRequirements(isolation=Isolation.MINIMAL))
    await backend.execute(Execution(ref=AttemptRef("default", "job", 1), spec=spec), Ear())

asyncio.run(main())
"""
TREE = """
import os, signal, sys, time
for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT): signal.signal(number, signal.SIG_IGN)
if os.fork() == 0:
    os.setsid() if sys.platform == "linux" else os.setpgid(0, 0)  # A daemon would survive on macOS.
    if os.fork(): os._exit(0)
print("ready", flush=True)
time.sleep(600)
"""


@pytest.mark.integration
def test_kill_minus_9_of_the_worker_leaves_no_process(tmp_path: Path) -> None:
    marker = uuid.uuid4().hex
    command = [sys.executable, "-c", HOST, str(tmp_path), TREE, marker]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as host:
        assert host.stdout is not None
        assert [host.stdout.readline() for _ in range(2)] == [b"ready\n"] * 2
        below = psutil.Process(host.pid).children(recursive=True)
        assert len(below) >= 4
        host.kill()
    _, alive = psutil.wait_procs(below, timeout=PATIENCE)
    assert alive == []


@pytest.mark.integration
async def test_a_backend_that_waits_for_jobs_starts_no_process_before_one_comes(tmp_path: Path, jobs: Jobs) -> None:
    backend = make(tmp_path, waits_for_jobs=True)
    before = set(psutil.Process().children())
    await backend.start()
    assert set(psutil.Process().children()) <= before  # some of them may be ending
    assert value(await run(backend, jobs.function(PIDS)))
    await backend.stop()


@pytest.mark.integration
async def test_a_zygote_that_cannot_start_is_one_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/usr/bin/false")
    backend = make(tmp_path)
    with pytest.raises(NotSupportedHere) as caught:
        await backend.start()
    assert caught.value.hint
    await backend.stop()


@pytest.fixture
def stopped_zygotes(monkeypatch):
    pids, launch = [], zygote_client.launch_zygote

    def launch_stopped(preloaded, **options):
        started = launch(preloaded, **options)
        os.kill(started.process.pid, signal.SIGSTOP)
        pids.append(started.process.pid)
        return started

    monkeypatch.setattr(zygote_client, "launch_zygote", launch_stopped)
    monkeypatch.setattr(zygote_client, "SLOW_START_SECONDS", 0.01)
    return pids


@pytest.mark.integration
async def test_slow_zygote_is_awaited(tmp_path, jobs, stopped_zygotes, caplog):
    backend = make(tmp_path)
    starting = asyncio.create_task(backend.start())
    await until_async(lambda: "slow to start" in caplog.text, "the warning")
    os.kill(*stopped_zygotes, signal.SIGCONT)
    await starting
    assert value(await run(backend, jobs.function(PIDS)))
    await backend.stop()


@pytest.mark.integration
async def test_hung_zygote_is_reported(tmp_path, stopped_zygotes, monkeypatch):
    monkeypatch.setattr(zygote_client, "START_SECONDS", 0.01)
    monkeypatch.setattr(zygote_client, "STOP_SECONDS", 0.01)
    backend = make(tmp_path)
    with pytest.raises(NotSupportedHere, match="did not start in time"):
        await backend.start()
    await backend.stop()
    assert [is_alive(pid) for pid in stopped_zygotes] == [False] * zygote_client.TRIES


@pytest.mark.integration
async def test_work_is_reported_lost_when_no_zygote_can_replace_a_dead_one(
    backend: ProcessBackend, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = [begin(backend, jobs.command("sleep", "600")) for _ in range(3)]
    await until_async(lambda: len(sleepers(backend)) == 2, "two commands to start")
    monkeypatch.setattr(sys, "executable", "/usr/bin/false")
    os.kill(zygote_of(backend), signal.SIGKILL)
    async with asyncio.timeout(PATIENCE):
        outcomes = [await job for job in running]
    assert [outcome.kind for outcome in outcomes] == [OutcomeKind.LOST] * 3
    assert outcomes[2].error is not None
    assert "could not start" in outcomes[2].error.message


SHOW_DESCRIPTORS = """
import os, pathlib
def job(): return [os.path.realpath(path) for path in pathlib.Path("/proc/self/fd").iterdir()], os.getppid()
"""


def open_files_of(pid: int) -> list[str]:
    return [os.path.realpath(link) for link in Path(f"/proc/{pid}/fd").iterdir()]


@pytest.mark.integration
async def test_supervisors_hold_the_session_s_lock_and_jobs_never_see_it(tmp_path: Path, jobs: Jobs) -> None:
    path = tmp_path / "session.lock"
    source = SHOW_DESCRIPTORS
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        backend = make(tmp_path, lock_fd=lock.fileno())
        await backend.start()
        try:
            seen, supervisor = value(await run(backend, jobs.function(source)))
            links = open_files_of(supervisor)
            printed = Ear()
            await backend.execute(jobs.command("ls", "-l", "/proc/self/fd"), printed)
        finally:
            await backend.stop()
    assert str(path) in links
    assert str(path) not in seen
    assert b"session.lock" not in printed.data
    assert len(printed.data.splitlines()) <= 5  # total, 0, 1, 2, and what ls reads


@pytest.mark.integration
async def test_a_job_with_a_memory_limit_gets_a_process_of_its_own(backend: ProcessBackend, jobs: Jobs) -> None:
    needs = JobRequirements(isolation=Isolation.MINIMAL, memory_mb=512)
    pids = [value(await run(backend, jobs.function(PIDS, requirements=needs)))[0] for _ in range(2)]
    assert pids[0] != pids[1]
    assert not any(map(is_alive, pids))


@pytest.mark.integration
async def test_a_job_with_cpus_is_bound_to_so_many_processors(backend: ProcessBackend, jobs: Jobs) -> None:
    needs = JobRequirements(isolation=Isolation.MINIMAL, cpus=0.5)
    source = "import os\ndef job(): return len(os.sched_getaffinity(0))\n"
    assert value(await run(backend, jobs.function(source, requirements=needs))) == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    ("argv", "code", "words"),
    [
        (("no-such-program-anywhere",), 127, "no-such-program-anywhere"),
        (("/etc/passwd",), 126, "/etc/passwd"),
        (("/no/such/place",), 127, "/no/such/place"),
    ],
)
async def test_a_command_that_cannot_run_says_why(
    backend: ProcessBackend, jobs: Jobs, argv: tuple[str, ...], code: int, words: str
) -> None:
    outcome = await run(backend, jobs.command(*argv))
    assert (outcome.kind, outcome.exit_code) == (OutcomeKind.FAILED, code)
    assert outcome.error is not None
    assert outcome.error.type == "CommandNotRunnable"
    assert words in outcome.error.message
    assert not outcome.error.retryable


@pytest.mark.integration
async def test_an_input_at_an_absolute_path_needs_a_sandbox(
    backend: ProcessBackend, jobs: Jobs, tmp_path: Path
) -> None:
    blob = tmp_path / "blob"
    blob.write_bytes(b"x")
    inputs = (InputFile(path="/etc/motd2", digest="d"),)
    payload = FunctionPayload(function="os:getpid")
    for spec in (JobSpec(name="f", payload=payload, requirements=MINIMAL), jobs.command("true").spec):
        outcome = await run(
            backend,
            Execution(
                ref=jobs.ref(),
                spec=spec,
                arguments=b"[[],{}]" if spec.name == "f" else b"[]",
                inputs=inputs,
                blobs={"d": blob},
            ),
        )
        assert outcome.kind is OutcomeKind.FAILED
        assert outcome.error is not None
        assert "/etc/motd2" in outcome.error.message
        assert not outcome.error.retryable


@pytest.mark.integration
async def test_a_runtime_of_another_backend_is_refused(backend: ProcessBackend, jobs: Jobs) -> None:
    spec = JobSpec(name="w", payload=WasmPayload(module="0" * 64), requirements=MINIMAL)
    outcome = await run(backend, Execution(ref=jobs.ref(), spec=spec))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "NotSupportedHere"


@pytest.mark.integration
async def test_before_start_and_after_stop_jobs_are_given_back(tmp_path: Path, jobs: Jobs) -> None:
    backend = make(tmp_path)
    assert (await run(backend, jobs.function(PIDS))).kind is OutcomeKind.RELEASED
    await backend.start()
    assert (await run(backend, jobs.function(PIDS))).kind is OutcomeKind.COMPLETED
    await backend.stop()
    assert (await run(backend, jobs.function(PIDS))).kind is OutcomeKind.RELEASED
    await backend.start()
    assert (await run(backend, jobs.function(PIDS))).kind is OutcomeKind.COMPLETED
    await backend.stop()


@pytest.mark.integration
async def test_scripts_with_threads_exit_handlers_and_forks_end_as_in_python(
    backend: ProcessBackend, jobs: Jobs, tmp_path: Path
) -> None:
    (tmp_path / "bundle").mkdir()
    (tmp_path / "bundle" / "helper.py").write_text("WORD = 'helped'\n")
    (tmp_path / "bundle" / "main.py").write_text("""
import atexit, os, sys, threading, warnings
import helper
warnings.simplefilter("ignore")  # Python 3.12 warns of forks beside threads
atexit.register(print, "at exit")
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread", helper.WORD))).start()
pid = os.fork()
if pid == 0:
    print("child")
    sys.exit(5)
print("status", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), __name__, os.path.basename(sys.argv[0]))
""")
    spec = JobSpec(name="s", payload=ScriptPayload(path="main.py", bundle="b"), requirements=MINIMAL)
    ear = Ear()
    outcome = await backend.execute(Execution(ref=jobs.ref(), spec=spec, blobs={"b": tmp_path / "bundle"}), ear)
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    lines = ear.data.decode().splitlines()
    assert lines[0] == "child"
    assert set(lines) == {"child", "at exit", "thread helped", "status 5 __main__ main.py"}
    assert lines[-1] == "at exit"


@pytest.mark.integration
async def test_interrupts_at_random_moments_keep_every_promise(tmp_path: Path, jobs: Jobs) -> None:
    """Cancel, release and kill hit pipelines of fast jobs: each ends once, no innocent one is hit, none runs twice."""
    random = seeded()
    backend = make(tmp_path, slots=2)
    await backend.start()
    log = tmp_path / "log"
    hit = Counter[StopReason]()
    try:
        await asyncio.gather(*(run(backend, jobs.function(GATE, "", "", i)) for i in range(100)))
        executions = [jobs.function(GATE, "", str(log), i) for i in range(2_000)]
        asked: dict[int, StopReason] = {}
        tasks = [begin(backend, execution) for execution in executions]
        await asyncio.sleep(0)  # sleep: one turn of the loop
        # Chosen from what has not ended: on a busy machine, a pipeline may end between two turns of this loop.
        while left := [i for i, task in enumerate(tasks) if not task.done() and i not in asked]:
            near = left[:80]
            for reason, i in zip(StopReason, random.sample(near, min(len(near), len(StopReason))), strict=False):
                asked[i] = reason
                backend.interrupt(executions[i].ref, reason)
                hit[reason] += 1
            await asyncio.wait({tasks[random.choice(near[:20])]})
        async with asyncio.timeout(PATIENCE):
            outcomes = await asyncio.gather(*tasks)
    finally:
        await backend.stop()
    ran = Counter(map(int, log.read_text().split()))
    assert max(ran.values()) == 1
    for i, outcome in enumerate(outcomes):
        if i not in asked:
            assert outcome.kind is OutcomeKind.COMPLETED, (i, outcome)
        if outcome.kind is OutcomeKind.COMPLETED:
            assert ran[i] == 1
        if outcome.kind is OutcomeKind.RELEASED:
            assert ran[i] == 0
    assert min(hit[reason] for reason in StopReason) >= 3, hit


@pytest.mark.integration
async def test_what_cannot_be_started_is_lost_and_the_next_job_runs(
    backend: ProcessBackend, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: str) -> None:
        raise OSError(errno.EIO, "Input/output error", path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "mkfifo", refuse)
        outcome = await run(backend, jobs.command("true"))
        assert outcome.kind is OutcomeKind.LOST
        assert outcome.error is not None
        assert "Input/output error" in outcome.error.message
        assert value(await run(backend, jobs.function("def job(): return 1"))) == 1
    assert (await run(backend, jobs.command("true"))).kind is OutcomeKind.COMPLETED


def refuse_to_fork(monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    """Let the zygote answer so often what it answers where no more processes are allowed."""
    spawn, left = ZygoteClient.spawn, iter(range(times))

    def refuse(self: ZygoteClient, launch: Launch, descriptors: dict[Role, int]) -> None:
        if next(left, None) is None:
            spawn(self, launch, descriptors)
        else:
            os.write(descriptors[Role.CONTROL], encode(SpawnFailed("ForkFailed", f"fork: {os.strerror(errno.EAGAIN)}")))

    monkeypatch.setattr(ZygoteClient, "spawn", refuse)


@pytest.mark.integration
async def test_a_shortage_of_processes_costs_no_job_its_attempt(
    backend: ProcessBackend, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shortage, "REPORT_AFTER_SECONDS", 0.0)
    refuse_to_fork(monkeypatch, 3 * MAX_SPAWNS)
    ear = Ear()
    async with asyncio.timeout(PATIENCE):
        first, *others = await asyncio.gather(
            backend.execute(jobs.command("true"), ear), *[run(backend, jobs.command("true")) for _ in range(3)]
        )
    assert {outcome.kind for outcome in (first, *others)} == {OutcomeKind.COMPLETED}
    assert ear.data.count(b"cannot start the job right now; retrying: fork: Resource temporarily unavailable") == 1


@pytest.mark.integration
async def test_a_shortage_that_does_not_end_is_told(
    backend: ProcessBackend, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shortage, "MAX_SHORTAGE_SECONDS", 0.0)
    refuse_to_fork(monkeypatch, MAX_SPAWNS)
    outcome = await run(backend, jobs.command("true"))
    assert outcome.kind is OutcomeKind.LOST
    assert outcome.error is not None
    assert "fork: Resource temporarily unavailable" in outcome.error.message


@pytest.mark.integration
async def test_without_descriptors_for_another_job_it_waits_for_one_to_end(
    backend: ProcessBackend, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_two() -> tuple[socket.socket, socket.socket]:
        if backend._alive:
            raise OSError(errno.EMFILE, "Too many open files")
        return create_socket_pair()

    monkeypatch.setattr("blixard.execution.backends.runner.create_socket_pair", open_two)
    async with asyncio.timeout(PATIENCE):
        outcomes = await asyncio.gather(*[run(backend, jobs.command("sleep", "0.2")) for _ in range(3)])
    assert [outcome.kind for outcome in outcomes] == [OutcomeKind.COMPLETED] * 3


@pytest.mark.integration
@pytest.mark.parametrize("word", ["a\0b", "x" * 128 * KIB])
async def test_a_command_with_an_argument_that_no_program_can_have_is_refused(
    backend: ProcessBackend, jobs: Jobs, word: str
) -> None:
    execution = msgspec.structs.replace(jobs.command("echo"), arguments=json.dumps([word]).encode())
    outcome = await run(backend, execution)
    assert outcome.kind is OutcomeKind.FAILED, outcome
    assert outcome.error is not None
    assert outcome.error.type == "InvalidArguments"


@pytest.mark.integration
async def test_a_job_that_speaks_no_unicode_into_the_channel_is_ended(backend: ProcessBackend, jobs: Jobs) -> None:
    call = b"4" + bytes(8) + b"\x93\x01\xa1\xff\xc4\x04null"
    outcome = await run(
        backend, jobs.function(f"import os, time\ndef job():\n    os.write(3, {call!r})\n    time.sleep(600)")
    )
    assert outcome.error is not None
    assert outcome.error.type == "ChannelMisused"


@pytest.mark.integration
async def test_a_job_waits_while_its_output_cannot_be_kept(backend: ProcessBackend, jobs: Jobs) -> None:
    looks, is_full, ear = 0, True, Ear()
    was_asked = asyncio.Event()

    def must_wait() -> bool:
        nonlocal looks
        looks += 1
        if looks == 3:
            was_asked.set()
        return is_full

    size = 4 * 1024 * KIB  # more than a pipe holds
    execution = msgspec.structs.replace(jobs.command("head", "-c", str(size), "/dev/zero"), must_wait=must_wait)
    running = asyncio.create_task(backend.execute(execution, ear))
    async with asyncio.timeout(PATIENCE):
        await was_asked.wait()
        assert ear.data == b""
        is_full = False
        assert (await running).kind is OutcomeKind.COMPLETED
    assert len(ear.data) == size


@pytest.mark.integration
async def test_relative_paths_of_granted_files_work(backend: ProcessBackend, jobs: Jobs, tmp_path: Path) -> None:
    (tmp_path / "data/deep").mkdir(parents=True)
    (tmp_path / "data/deep/a.txt").write_text("content")
    grants = Grants(read=(f"{tmp_path}/data", f"{tmp_path}/data/deep"), here=str(tmp_path))
    outcome = await backend.execute(
        jobs.function("def job(): return open('data/deep/a.txt').read()", grants=grants), Ear()
    )
    assert bytes(outcome.result or b"") == b'"content"'


@pytest.mark.integration
async def test_largest_arguments_arrive(backend, jobs):
    execution = jobs.function("def job(text): return len(text)")
    length = MAX_CALL_BYTES - len('[[""],{}]')
    arguments = msgspec.json.encode([["x" * length], {}])
    assert value(await begin(backend, msgspec.structs.replace(execution, arguments=arguments))) == length


async def test_a_failing_zygote_prints_its_traceback(tmp_path, jobs, monkeypatch, capfd) -> None:
    program = (
        "from blixard.execution.backends.zygote import server; server.create_owner_maps = lambda: 1 / 0; "
        "server.serve_commands(*server.read_arguments())"
    )
    command = [sys.executable, "-c", program]
    monkeypatch.setattr("blixard.execution.backends.zygote.early.module_command", lambda *_: command)
    monkeypatch.setattr("blixard.execution.backends.zygote.client.TRIES", 1)
    backend = make(tmp_path, waits_for_jobs=True)
    await backend.start()
    outcome = await run(backend, jobs.command("true"))
    await backend.stop()

    assert outcome.error.message.count("could not start") == 1
    assert "ZeroDivisionError" in capfd.readouterr().err
