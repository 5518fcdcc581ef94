"""What only sandboxes have: hints on denied access, grants that are refused, who a job is, limits, and leaving nothing behind."""

# ruff: noqa: E501 -- programs of jobs are easier to read in one line
from __future__ import annotations

import asyncio
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection
from pathlib import Path

import msgspec
import psutil
import pytest

from blixard.domain.grants import Grants, InputFile
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import CommandPayload, FunctionPayload, Payload
from blixard.execution.backends import runner_backend
from blixard.execution.backends.contract import Execution, StopReason
from blixard.execution.backends.runner import Runner
from blixard.execution.backends.sandbox import layout
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.execution.backends.sandbox.cgroups import find_hierarchies
from blixard.execution.backends.sandbox.memory_watch import DEADLOCK_CHECK_SECONDS, POLL_INTERVAL
from blixard.execution.backends.sandbox.plan import CODE, BindMount
from blixard.execution.backends.sandbox.root import DEVICES, PRIVATE
from blixard.execution.backends.sandbox.seccomp import host_architecture
from blixard.execution.backends.sandbox.syscalls import NUMBERS
from tests.conformance.backends.harness import DEADLINE, Recorder, wait_until
from tests.integration.ordinary_user import CHECKOUT
from tests.integration.own_network import own_network
from tests.passing_time import let_time_pass
from tests.support.processes import is_alive
from tests.support.sandbox_backend import backend, execution_of, function, place, run, run_command, settings_of
from tests.waiting import until

__all__ = ["backend", "own_network", "place"]
UID = 12345


def is_sandboxed(pid: int) -> bool:
    """Say whether the process has a network namespace of its own."""
    try:
        return Path(f"/proc/{pid}/ns/net").readlink() != Path("/proc/self/ns/net").readlink()
    except OSError:
        return False  # it has ended


def sandboxed_below(pid: int) -> list[psutil.Process]:
    return [p for p in psutil.Process(pid).children(recursive=True) if is_sandboxed(p.pid)]


def users_of_job(others: Collection[psutil.Process]) -> set[int]:
    """Return as whom the only job that runs now does so, and what keeps its sandbox. ``others`` were there before it."""
    jobs = [process for process in sandboxed_below(os.getpid()) if process not in others and not process.children()]
    try:
        return {user for job in jobs for user in job.uids()}
    except psutil.NoSuchProcess:  # it was a helper
        return set()


async def hint_of(backend: SandboxBackend, execution: Execution) -> str:
    outcome, _ = await run(backend, execution)
    assert outcome.kind is OutcomeKind.FAILED, outcome
    assert outcome.error is not None
    assert outcome.error.hint is not None, outcome.error
    return outcome.error.hint


async def test_a_hidden_file_names_the_grant_that_was_missing(backend: SandboxBackend, place: Path) -> None:
    data = place / "data.csv"
    data.write_text("1,2")
    hint = await hint_of(backend, function(place, f"open({str(data)!r})"))
    assert hint.startswith(f"the sandbox hides {data}; grant it with --allow-read {data}")
    outcome, _ = await run(
        backend, function(place, f"return open({str(data)!r}).read()", grants=Grants(read=(str(data),)))
    )
    assert outcome.result is not None, outcome.error
    assert json.loads(bytes(outcome.result)) == "1,2"


async def test_writing_to_what_is_granted_for_reading_names_the_grant(backend: SandboxBackend, place: Path) -> None:
    data = place / "data.csv"
    data.write_text("1,2")
    grants = Grants(read=(str(data),))
    hint = await hint_of(backend, function(place, f"open({str(data)!r}, 'a')", grants=grants))
    assert hint.endswith(f"--allow-write {data}")


@pytest.mark.parametrize(
    "body",
    [
        "import socket; socket.create_connection(('192.0.2.1', 80), 5)",
        "import socket; socket.getaddrinfo('example.org', 80)",
        "import urllib.request; urllib.request.urlopen('http://example.org', timeout=5)",
    ],
)
async def test_a_job_without_network_is_told_how_to_get_it(backend: SandboxBackend, place: Path, body: str) -> None:
    assert "--allow-net" in await hint_of(backend, function(place, body))


async def test_a_granted_network_is_the_host_s(backend: SandboxBackend, place: Path) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.close()

    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    body = f"import socket; return socket.create_connection(('127.0.0.1', {port}), 30).recv(5).decode()"
    outcome, _ = await run(backend, function(place, body, grants=Grants(network=True)))
    server.close()
    assert outcome.result is not None, outcome.error
    assert json.loads(bytes(outcome.result)) == "hello"


@pytest.mark.parametrize(
    ("grants", "words"),
    [
        (Grants(read=("/proc",)), "/proc"),
        (Grants(write=("/dev/sda",)), "/dev"),
        (Grants(read=("/nowhere/at/all",)), "no such file"),
    ],
)
async def test_what_cannot_be_granted_is_one_clear_error(
    backend: SandboxBackend, place: Path, grants: Grants, words: str
) -> None:
    outcome, _ = await run(backend, function(place, "pass", grants=grants))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "GrantRefused"
    assert words in outcome.error.message
    assert outcome.error.hint
    assert not outcome.error.retryable


@pytest.mark.parametrize("path", ["/proc/x", "/dev/null", "/usr/no/such/place"])
async def test_an_input_cannot_lie_among_what_is_the_system_s(backend: SandboxBackend, place: Path, path: str) -> None:
    (place / "blob").touch()
    inputs = (InputFile(path=path, digest="d"),)
    outcome, _ = await run(
        backend, execution_of(FunctionPayload(function="os:getpid"), {"d": place / "blob"}, inputs=inputs)
    )
    assert outcome.kind is OutcomeKind.FAILED, outcome
    assert outcome.error is not None
    assert path in outcome.error.message


async def test_files_closed_to_everybody_but_the_worker_can_be_given_to_a_job(
    backend: SandboxBackend, place: Path
) -> None:
    (place / "blob").write_text("input")
    (place / "blob").chmod(0o600)
    (place / "granted").mkdir(mode=0o700)
    (place / "granted" / "data").write_text("granted")
    (place / "granted" / "data").chmod(0o600)
    target = str(place / "granted")
    body = f"open({target!r} + '/new', 'w').write('x'); return open('in/put.txt').read() + open({target!r} + '/data').read()"
    execution = function(
        place, body, grants=Grants(write=(target,)), inputs=(InputFile(path="in/put.txt", digest="blob"),)
    )
    execution.blobs["blob"] = place / "blob"  # type: ignore[index]  # a dict here
    (place / "code").chmod(0o700)
    outcome, _ = await run(backend, execution)
    assert outcome.result is not None, outcome.error
    assert json.loads(bytes(outcome.result)) == "inputgranted"
    assert (place / "granted" / "new").stat().st_uid == os.geteuid()


async def test_an_input_can_lie_at_an_absolute_path(backend: SandboxBackend, place: Path) -> None:
    (place / "blob").write_text("input")
    execution = function(
        place, "return open('/data/in.txt').read()", inputs=(InputFile(path="/data/in.txt", digest="blob"),)
    )
    execution.blobs["blob"] = place / "blob"  # type: ignore[index]  # a dict here
    outcome, _ = await run(backend, execution)
    assert outcome.result is not None, outcome.error
    assert json.loads(bytes(outcome.result)) == "input"


@pytest.mark.parametrize(
    "payload",
    [FunctionPayload(function="time:sleep"), CommandPayload(argv=("sleep",))],
    ids=["function", "command"],
)
async def test_a_job_is_never_root_on_the_host(backend: SandboxBackend, payload: Payload) -> None:
    execution = execution_of(payload, {})
    arguments = b"[[600],{}]" if isinstance(payload, FunctionPayload) else b'["600"]'
    execution = Execution(ref=execution.ref, spec=execution.spec, arguments=arguments)
    observer = Recorder()
    others = sandboxed_below(os.getpid())
    task = asyncio.create_task(backend.execute(execution, observer))
    await observer.wait(lambda: observer.started_at is not None)

    user = 65534 if os.geteuid() == 0 else os.geteuid()
    await wait_until(lambda: users_of_job(others) == {user}, "the job to run in its sandbox as an ordinary user")
    backend.interrupt(execution.ref, StopReason.KILL)
    assert (await task).kind is OutcomeKind.LOST


async def test_a_command_that_is_not_there_fails_with_127(backend: SandboxBackend, place: Path) -> None:
    (place / "file").write_text("x")
    for argv, code in ((("no-such-program",), 127), ((str(place / "file"),), 126)):
        execution = execution_of(CommandPayload(argv=argv), {}, grants=Grants(read=(str(place),)))
        execution = Execution(ref=execution.ref, spec=execution.spec)
        outcome, _ = await run(backend, execution)
        assert outcome.kind is OutcomeKind.FAILED
        assert outcome.exit_code == code
        assert outcome.error is not None
        assert argv[0] in outcome.error.message


async def test_a_command_takes_many_arguments(backend: SandboxBackend) -> None:
    _, heard = await run_command(backend, "sh", "-c", "echo $#", "sh", *["x"] * 10_000)
    assert heard.stdout == "10000\n"


@pytest.mark.parametrize(("source", "kind"), [("exit 143", "ExitCode"), ("kill $$", "KilledBySignal")])
async def test_an_exit_code_is_not_taken_for_a_signal(backend: SandboxBackend, source: str, kind: str) -> None:
    outcome, _ = await run_command(backend, "sh", "-c", source)
    assert (outcome.exit_code, outcome.error.type) == (143, kind)


async def test_a_script_without_a_shebang_line_runs_in_the_shell(backend: SandboxBackend, place: Path) -> None:
    script = place / "script"
    script.write_text('echo "$1"\n')
    script.chmod(0o755)
    _, heard = await run_command(backend, str(script), "a b", grants=Grants(read=(str(script),)))
    assert heard.stdout == "a b\n"


async def test_a_job_can_import_us_and_start_interpreters(backend: SandboxBackend, place: Path) -> None:
    body = "import blixard.domain.job, subprocess, sys; return subprocess.run([sys.executable, '-c', 'import blixard.errors, msgspec; print(1)'], capture_output=True, text=True).stdout"
    outcome, _ = await run(backend, function(place, body))
    assert outcome.result is not None, outcome.error
    assert json.loads(bytes(outcome.result)) == "1\n"


async def test_a_file_with_functions_of_an_app_loads_none_of_our_modules_anew(
    backend: SandboxBackend, place: Path
) -> None:
    names = "App, Executor, RetryPolicy, current_job, open_client"
    body = f"import sys; had = set(sys.modules); from blixard import {names}; App('a').job(len); return sorted(set(sys.modules) - had)"
    outcome, _ = await run(backend, function(place, body))
    assert outcome.result is not None, outcome.error
    assert json.loads(bytes(outcome.result)) == []


MEMORY = """
def first():
    return 0

def search(half):
    word, found = (half + "-of-the-first").encode(), 0
    with open("/proc/self/maps") as maps, open("/proc/self/mem", "rb", 0) as memory:
        for line in maps:
            start, end = (int(number, 16) for number in line.split()[0].split("-"))
            try:
                memory.seek(start)
                found += memory.read(end - start).count(word)
            except (OSError, ValueError, OverflowError):
                pass  # not to be read: guards, and what belongs to the kernel
    return found
"""


def is_open_to_others(path: str) -> bool:
    return bool(Path(path).stat().st_mode & 0o077)


LOOK_AROUND = "import os; return [os.getpid(), [line.split()[1] for line in open('/proc/self/mounts')]]"


async def test_a_python_job_costs_one_fork_and_the_mounts_that_it_needs(backend: SandboxBackend, place: Path) -> None:
    await run(backend, function(place, LOOK_AROUND))
    supervisors = supervisors_of(backend)
    outcome, _ = await run(backend, function(place, LOOK_AROUND, number=2))
    assert supervisors_of(backend) == supervisors
    assert outcome.result is not None, outcome.error
    pid, mounts = json.loads(bytes(outcome.result))
    assert pid == 2
    assert len(mounts) == len(set(mounts))
    shown = {CODE, *(bind.target for bind in (*layout.system_binds(), *layout.interpreter_binds()))}
    needed = {"/", "/proc", "/proc/sys", "/dev/pts", *PRIVATE, *(f"/dev/{name}" for name in DEVICES)}
    others = [
        path for path in mounts if path not in needed and not any(layout.is_subpath(path, bind) for bind in shown)
    ]
    assert needed <= set(mounts)
    # What is left hides files of the kernel, and only those that others than root could open.
    assert all(path.startswith("/proc/") and is_open_to_others(path) for path in others), others


@pytest.mark.parametrize("is_quick", [True, False])
async def test_a_job_that_has_answered_leaves_its_slot_unless_it_goes_on(
    place: Path, monkeypatch: pytest.MonkeyPatch, is_quick: bool
) -> None:
    slots: list[int] = []

    class Counting(SandboxBackend):
        def on_exiting(self, runner: Runner) -> None:
            slots.append(self.busy_slots())
            super().on_exiting(runner)

    if not is_quick:
        monkeypatch.setattr(runner_backend, "EXITING_SECONDS", 0.0)
    backend = Counting(settings_of(place))
    await backend.start()
    try:
        assert (await run(backend, function(place, "return 1")))[0].kind is OutcomeKind.COMPLETED
        shared = function(place, "return 1", number=2, grants=Grants(read=(str(place),)))
        assert (await run(backend, shared))[0].kind is OutcomeKind.COMPLETED
    finally:
        await backend.stop()
    assert slots == [0 if is_quick else 1], "a job with grants may still hold what the next one wants"


async def test_a_job_finds_nothing_of_an_earlier_one_in_its_memory(backend: SandboxBackend, place: Path) -> None:
    (place / "memory.py").write_text(MEMORY)
    found = []
    for number, (name, words, secret) in enumerate(
        [
            ("search", b'[["secret"],{}]', ""),
            ("first", b"[[],{}]", "secret-of-the-first"),
            ("search", b'[["secret"],{}]', ""),
        ]
    ):
        payload = FunctionPayload(function=f"memory:{name}", bundle="code")
        environment = {"FILL": "x" * 9_000, "SECRET": secret} if secret else {}  # longer than what comes after it
        made = execution_of(payload, {"code": place}, number, environment=environment)
        outcome, _ = await run(backend, msgspec.structs.replace(made, arguments=words))
        assert outcome.result is not None, outcome.error
        found.append(json.loads(bytes(outcome.result)))
    assert found[2] == found[0] > 0, "beside what the search itself makes of the word"


@pytest.mark.parametrize("kind", ["output", "stray", "placeholder"])
async def test_a_job_inherits_no_file_names(backend, place, kind):
    (place / "memory.py").write_text(MEMORY)
    (here := place / "here").mkdir()
    search = execution_of(FunctionPayload(function="memory:search", bundle="code"), {"code": place})
    search = msgspec.structs.replace(search, arguments=b'[["secret"],{}]')
    name = "secret-of-the-first"
    if kind == "placeholder":
        first = in_directory(here, place, name, f"test -s {name}")
    else:
        first = function(place, f"open('{'out/' if kind == 'output' else ''}{name}', 'w').write('x')")
    # The first job's data is the closest to the template's fork, so that job runs both before and between searches.
    expected = (await run(backend, search))[0].result
    (old,) = supervisors_of(backend)
    old.kill()
    await wait_until(lambda: not supervisors_of(backend), "the exit of the supervisor")
    supervisors = set()
    for number in range(2):
        outcome, _ = await run(backend, msgspec.structs.replace(first, output=str(place / f"output-{number}")))
        assert outcome.kind is OutcomeKind.COMPLETED, outcome
        supervisors.update(supervisors_of(backend))
        assert 0 < int(bytes((await run(backend, search))[0].result)) <= int(bytes(expected))
    assert len(supervisors) == 1
    assert (place / "output-0" / name).exists() == (kind == "output")


def in_directory(here, place, name, script):
    """Return a command that runs in ``here`` with an input, for which it needs a placeholder."""
    (place / "input").write_text("x")
    grants = Grants(write=(str(here),), here=str(here))
    inputs = (InputFile(path=name, digest="0" * 64),)
    made = execution_of(
        CommandPayload(argv=("sh", "-c", script)), {"0" * 64: place / "input"}, 1, inputs, grants=grants
    )
    return msgspec.structs.replace(made, arguments=b"[]")


def template_of(supervisor):
    (template,) = [child for child in supervisor.children() if pid_namespace(child) == pid_namespace(supervisor)]
    return template


async def test_killing_the_template_loses_only_its_job(backend, place):
    (here := place / "here").mkdir()
    await run(backend, in_directory(here, place, "data", "true"))
    observer = Recorder()
    job = in_directory(here, place, "data", "setsid sleep 600 & echo here; wait")
    running = asyncio.create_task(backend.execute(job, observer))
    await observer.wait(lambda: observer.stdout == "here\n")
    (supervisor,) = supervisors_of(backend)
    template = template_of(supervisor)
    await wait_until(lambda: len(template.children()) == 2, "the next sandbox")
    processes = supervisor.children(recursive=True)
    assert (here / "data").exists()
    template.kill()
    async with asyncio.timeout(DEADLINE):
        assert (await running).kind is OutcomeKind.LOST
    assert not any(process.is_running() for process in processes)
    assert not list(here.iterdir())
    assert (await run(backend, function(place, "return 1")))[0].kind is OutcomeKind.COMPLETED


async def test_killing_an_idle_template_loses_nothing(backend, place):
    await run(backend, function(place, "return 1"))
    (supervisor,) = supervisors_of(backend)
    processes = supervisor.children(recursive=True)
    template_of(supervisor).kill()
    await wait_until(lambda: not any(process.is_running() for process in processes), "the end of the next sandbox")
    assert (await run(backend, function(place, "return 1")))[0].kind is OutcomeKind.COMPLETED


def open_files_of(process):
    return [os.path.realpath(path).rpartition("/")[2] for path in Path(f"/proc/{process.pid}/fd").iterdir()]


async def test_a_waiting_process_holds_only_its_own_socket(backend, place):
    await run(backend, function(place, "return 1"))
    template = template_of(*supervisors_of(backend))
    (waiting,) = template.children()
    await wait_until(lambda: waiting.num_fds() == 1, "a process that waits for its job")
    (own,) = open_files_of(waiting)
    assert own.startswith("socket:")
    assert own not in open_files_of(template)
    assert sorted(name.partition(":")[0] for name in open_files_of(template)) == ["null", "null", "null", "socket"]


async def test_a_supervisor_leaks_no_descriptors(backend, place):
    (here := place / "here").mkdir()
    counts = []
    for _ in range(5):
        await run(backend, in_directory(here, place, "data", "true"))
        for _ in range(2):
            await run_command(backend, "true")
        (supervisor,) = supervisors_of(backend)
        await wait_until(lambda idle=supervisor: idle.status() == psutil.STATUS_SLEEPING, "an idle supervisor")
        counts.append(supervisor.num_fds())
    assert min(counts[3:]) <= counts[0]


async def test_a_job_with_a_sibling_process_finishes(backend, place):
    clone, clone_parent = NUMBERS[host_architecture()]["clone"], 0x8000
    body = f"import ctypes, os; assert (ctypes.PyDLL(None).syscall({clone}, {clone_parent}, 0, 0, 0, 0) or os._exit(0)) > 0"
    for code in (body, "return 1"):
        assert (await run(backend, function(place, code)))[0].kind is OutcomeKind.COMPLETED


async def test_no_job_knows_the_key_to_the_processes_of_another(backend: SandboxBackend, place: Path) -> None:
    body = "import multiprocessing; return multiprocessing.current_process().authkey.hex()"
    outcomes = [(await run(backend, function(place, body)))[0] for _ in range(2)]
    assert all(outcome.result for outcome in outcomes)
    assert outcomes[0].result != outcomes[1].result


async def test_the_next_sandboxes_lie_ready_and_their_loss_costs_nothing(backend: SandboxBackend, place: Path) -> None:
    await run(backend, function(place, LOOK_AROUND))
    (supervisor,) = supervisors_of(backend)
    await wait_until(lambda: len(inside(supervisor)) == 2, "the init and the process of the next job")
    if find_hierarchies():
        own = f"/blixard-{os.getpid()}-"
        await wait_until(
            lambda: sum(own in Path(f"/proc/{ready.pid}/cgroup").read_text() for ready in inside(supervisor)) == 1,
            "processes that are in their cgroups before there is a job",
        )
    ready = {process.pid for process in inside(supervisor)}
    for process in sorted(inside(supervisor), key=lambda process: process.memory_info().rss)[-1:]:
        process.kill()
    outcome, _ = await run(backend, function(place, LOOK_AROUND, number=2))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    assert not any(psutil.pid_exists(pid) for pid in ready)


def pid_namespace(process: psutil.Process) -> Path | None:
    """Return ``None`` if the process has ended, as those of the previous job's sandbox may at any time."""
    try:
        return Path(f"/proc/{process.pid}/ns/pid").readlink()
    except OSError:
        return None


def inside(supervisor: psutil.Process) -> list[psutil.Process]:
    """Return the descendants of a supervisor that are in sandboxes, which have numbers of their own there."""
    own = pid_namespace(supervisor)
    return [process for process in supervisor.children(recursive=True) if pid_namespace(process) not in (own, None)]


async def test_jobs_with_and_without_grants_can_follow_each_other(
    backend: SandboxBackend, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (granted := place / "granted").mkdir()
    body = f"import os; return [os.path.exists({str(granted)!r}), os.listdir('/..') == os.listdir('/')]"
    monkeypatch.setattr(runner_backend, "MAX_SPAWNS", 1)  # a second try would hide a failed start
    for number, grants in enumerate((Grants(), Grants(read=(str(granted),))) * 2):
        outcome, _ = await run(backend, function(place, body, number=number, grants=grants))
        assert outcome.result is not None, outcome.error
        assert json.loads(bytes(outcome.result)) == [bool(grants.read), True]


async def test_a_job_does_not_see_in_which_groups_of_the_host_it_is(backend: SandboxBackend, place: Path) -> None:
    for number in range(4):  # those after the first find their sandbox ready
        body = "return {line.strip().split(':', 2)[2] for line in open('/proc/self/cgroup')} == {'/'}"
        outcome, _ = await run(backend, function(place, body, number=number))
        assert outcome.result is not None, outcome
        assert bytes(outcome.result) == b"true", number


def supervisors_of(backend: SandboxBackend) -> list[psutil.Process]:
    assert backend._zygotes._main is not None
    return psutil.Process(backend._zygotes._main.pid).children()


async def test_the_death_of_a_supervisor_loses_the_job_that_it_has_and_no_other(
    backend: SandboxBackend, place: Path
) -> None:
    outcome, _ = await run(backend, function(place, "return 1"))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    (idle,) = supervisors_of(backend)
    idle.kill()
    outcome, _ = await run(backend, function(place, "return 1"))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    observer = Recorder()
    body = "import time; print('here', flush=True); time.sleep(600)"
    running = asyncio.create_task(backend.execute(function(place, body), observer))
    await observer.wait(lambda: observer.stdout == "here\n")  # one that has not begun would begin anew
    (busy,) = supervisors_of(backend)
    assert busy != idle
    busy.kill()
    async with asyncio.timeout(DEADLINE):
        assert (await running).kind is OutcomeKind.LOST
    outcome, _ = await run(backend, function(place, "return 1"))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome


async def test_a_job_that_waits_costs_its_worker_no_time(backend: SandboxBackend) -> None:
    observer = Recorder()
    execution = execution_of(CommandPayload(argv=("sh", "-c", "echo here; exec sleep 600")), {})
    execution = Execution(ref=execution.ref, spec=execution.spec)
    running = asyncio.create_task(backend.execute(execution, observer))
    await observer.wait(lambda: observer.stdout == "here\n")
    await wait_until(lambda: backend._tick is None, "the looks end")
    backend.interrupt(execution.ref, StopReason.CANCEL)
    async with asyncio.timeout(DEADLINE):
        assert (await running).kind is OutcomeKind.CANCELLED


async def test_running_out_of_memory_is_told_as_such(backend: SandboxBackend, place: Path) -> None:
    outcome, _ = await run(backend, function(place, "return len(bytes(b'x') * 2_000_000_000)", memory_mb=128))
    assert outcome.error is not None
    assert outcome.error.type == "MemoryLimit"
    assert "128 MiB" in outcome.error.message
    assert outcome.error.hint is not None
    again, _ = await run(backend, function(place, "import os; os.kill(os.getpid(), 9)", memory_mb=128))
    assert again.error is not None
    assert again.error.type == "KilledBySignal", "an earlier job's end must not be taken for this one's"


PARTS = """
import concurrent.futures, multiprocessing, os, subprocess, sys
def need(_): return len(bytes(b'x') * 2_000_000_000)
def pool(): multiprocessing.Pool(2).map(need, range(2))
def executor(): list(concurrent.futures.ProcessPoolExecutor(1).map(need, range(1)))
def program(): subprocess.run([sys.executable, "-c", "bytes(b'x') * 2_000_000_000"], check=True)
def code(): sys.exit(subprocess.run([sys.executable, "-c", "bytes(b'x') * 2_000_000_000"]).returncode)
def well(): return subprocess.run([sys.executable, "-c", "bytes(b'x') * 2_000_000_000"]).returncode
def otherwise(): raise KeyError(well())
"""


needs_cgroups = pytest.mark.skipif(
    not find_hierarchies(), reason="without a memory cgroup, allocations fail and the kernel kills no process"
)


def parts(place: Path, name: str) -> Execution:
    (place / "jobs.py").write_text(PARTS)
    return execution_of(FunctionPayload(function=f"jobs:{name}", bundle="code"), {"code": place}, memory_mb=128)


@pytest.mark.parametrize(
    "name", ["executor", *(pytest.param(name, marks=needs_cgroups) for name in ("program", "code"))]
)
async def test_a_process_of_a_job_that_needs_too_much_fails_it_as_its_own_does(
    backend: SandboxBackend, place: Path, name: str
) -> None:
    outcome, _ = await run(backend, parts(place, name))
    assert outcome.error is not None
    assert outcome.error.type == "MemoryLimit"
    assert "128 MiB" in outcome.error.message


@needs_cgroups
async def test_a_job_that_copes_with_the_loss_of_a_process_ends_as_it_wants(
    backend: SandboxBackend, place: Path
) -> None:
    outcome, _ = await run(backend, parts(place, "well"))
    assert bytes(outcome.result or b"") == b"-9"
    outcome, _ = await run(backend, parts(place, "otherwise"))
    assert outcome.error is not None
    assert outcome.error.type == "KeyError"
    assert "128 MiB" in str(outcome.error.hint)


@needs_cgroups
async def test_a_pool_that_waits_for_a_process_without_memory_waits_not_for_ever(
    backend: SandboxBackend, place: Path
) -> None:
    execution = parts(place, "pool")
    running = asyncio.create_task(backend.execute(execution, Recorder()))
    await wait_until(lambda: execution.ref in backend._taken, "the job to begin")
    group = backend._taken[execution.ref]
    await wait_until(group.was_oom_killed, "the kernel to end a process")
    let_time_pass(POLL_INTERVAL)
    await wait_until(lambda: bool(backend._memory_watch._idle_since), "the loss to be noticed")
    while not running.done():
        let_time_pass(DEADLOCK_CHECK_SECONDS)
        await asyncio.wait([running], timeout=1)
    assert running.result().error is not None
    assert running.result().error.type == "MemoryLimit"


async def test_a_path_file_may_be_uninstalled_under_a_worker(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = BindMount(os.devnull, f"{sys.prefix}/gone.pth", is_optional=True)
    monkeypatch.setattr("blixard.execution.backends.sandbox.planner.cover_path_files", lambda *_: [gone])
    backend = SandboxBackend(settings_of(place))
    await backend.start()
    try:
        outcome, _ = await run(backend, function(place, "return 1"))
    finally:
        await backend.stop()
    assert outcome.kind is OutcomeKind.COMPLETED


async def test_groups_of_the_host_are_removed(place: Path) -> None:
    def groups() -> list[Path]:
        return [path for h in find_hierarchies() for path in h.directory.glob(f"blixard-{os.getpid()}-*")]

    before = groups()
    backend = SandboxBackend(settings_of(place))
    await backend.start()
    await asyncio.gather(*(run(backend, function(place, "return 1", number=number)) for number in range(4)))
    if find_hierarchies():
        assert len(groups()) > len(before)
    await backend.stop()
    assert set(groups()) <= set(before)


WORKER = """
import asyncio, os, sys
from pathlib import Path
from tests.support.sandbox_backend import execution_of, settings_of
from tests.conformance.backends.harness import Recorder
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.execution.backends.contract import Execution
async def main():
    lock = int(sys.argv[2])
    os.set_inheritable(lock, False)
    backend = SandboxBackend(settings_of(Path(sys.argv[1]), lock_fd=lock))
    await backend.start()
    jobs = []
    for number, (payload, words) in enumerate(((FunctionPayload(function="time:sleep"), b"[[600],{}]"), (CommandPayload(argv=("sleep",)), b'["600"]'))):
        made = execution_of(payload, {}, number=number)
        seen = Recorder()
        jobs.append((asyncio.create_task(backend.execute(Execution(ref=made.ref, spec=made.spec, arguments=words), seen)), seen))
    for task, seen in jobs:
        await seen.wait(lambda: seen.started_at is not None)
    print("running", flush=True)
    await asyncio.gather(*(task for task, _ in jobs))
asyncio.run(main())
"""


async def start_and_stop(place: Path) -> None:
    backend = SandboxBackend(settings_of(place))
    await backend.start()
    await backend.stop()


def test_when_the_worker_is_killed_the_lock_is_free_only_once_its_jobs_are_gone(
    place: Path, request: pytest.FixtureRequest
) -> None:
    lock = place / "lock"
    descriptor = os.open(lock, os.O_RDWR | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    words = [sys.executable, "-c", WORKER, str(place), str(descriptor)]
    worker = subprocess.Popen(words, stdout=subprocess.PIPE, pass_fds=[descriptor])
    request.addfinalizer(worker.kill)
    os.close(descriptor)
    assert worker.stdout is not None
    assert worker.stdout.readline() == b"running\n"
    end = time.monotonic() + DEADLINE
    while (
        len(sandboxed := sandboxed_below(worker.pid)) < 4
    ):  # an init and a job each; nothing tells when they are inside
        assert time.monotonic() < end, sandboxed
    groups = [group for h in find_hierarchies() for group in h.directory.glob(f"blixard-{worker.pid}-*")]
    worker.send_signal(signal.SIGKILL)
    worker.wait()
    with lock.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        alive = list(filter(is_alive, sandboxed))
    assert alive == []
    assert bool(groups) is bool(find_hierarchies())
    asyncio.run(start_and_stop(place))
    assert [group for group in groups if group.exists()] == [], "the next worker clears away what a killed one has left"
    worker.stdout.close()


def test_supervisors_end_when_worker_and_zygote_do_so_at_the_same_time(
    place: Path, request: pytest.FixtureRequest
) -> None:
    words = [sys.executable, "-c", WORKER, str(place), "0"]
    if os.geteuid() == 0:  # supervisors of an ordinary user have namespaces of their own
        os.chown(place, UID, UID)
        words[1:1] = ["-m", "tests.integration.ordinary_user", str(UID)]
    worker = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, cwd=CHECKOUT)
    request.addfinalizer(worker.kill)
    assert worker.stdout is not None
    assert worker.stdout.readline() == b"running\n"
    (zygote,) = psutil.Process(worker.pid).children()
    supervisors, below = zygote.children(), zygote.children(recursive=True)
    request.addfinalizer(lambda: [process.kill() for process in below if is_alive(process)])
    for supervisor in supervisors:
        supervisor.suspend()
    zygote.kill()
    worker.kill()
    worker.wait()
    until(lambda: not is_alive(zygote), "the zygote's end")
    for supervisor in supervisors:
        supervisor.resume()
    until(lambda: not any(map(is_alive, below)), "the end of all")
    worker.stdout.close()


async def test_the_directory_of_the_submitter_is_shown_read_only(backend: SandboxBackend, place: Path) -> None:
    here = place / "here"
    (here / "data").mkdir(parents=True)
    (here / "data/a.txt").write_text("content")
    (here / "link").symlink_to("data")
    (here / "away").symlink_to(place / "secret")
    (place / "secret").write_text("secret")
    grants = Grants(read=(str(here),), here=str(here))
    look = "import os, socket; open('new', 'w').close(); return [open('link/a.txt').read(), os.access('data', os.W_OK), os.path.exists('away'), socket.getservbyname('https')]"
    outcome, _ = await run(backend, function(place, look, grants=grants))
    assert bytes(outcome.result or b"") == b'["content",false,false,443]', outcome


async def test_lines_and_the_output_of_child_processes_keep_their_order(backend: SandboxBackend, place: Path) -> None:
    turns = "import subprocess; [(print('own', i), subprocess.run(['echo', 'child', str(i)])) for i in range(5)]"
    _, heard = await run(backend, function(place, turns))
    assert heard.stdout == "".join(f"own {i}\nchild {i}\n" for i in range(5))


async def test_a_closed_umask_of_the_worker_closes_nothing_to_its_jobs(place: Path) -> None:
    before = os.umask(0o077)
    try:
        made = SandboxBackend(settings_of(place))
        await made.start()
        for grants in Grants(), Grants(read=("/var/tmp",)):  # with the root that jobs share, and with one of its own
            outcome, _ = await run(made, function(place, "return open('/etc/hosts').read()", grants=grants))
            assert outcome.kind is OutcomeKind.COMPLETED, outcome
        await made.stop()
    finally:
        os.umask(before)
