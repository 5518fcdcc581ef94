"""A Python job ends as Python ends, on every backend: threads, exit handlers, and files that nobody has closed."""

from __future__ import annotations

import gzip
import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind

from .harness import Capability, Rig, left

pytestmark = pytest.mark.requires(Capability.OUTPUT_DIRECTORY, Capability.PROGRAM_TRACEBACK)

OPEN_FILES = """
import ctypes, csv, gzip, zipfile
class Log:
    def __init__(self, name): self.file = open(name, "w"); self.me = self
    def __del__(self): self.file.write(describe())
def leave():
    global table, packed, archive, log, lines, binary, native
    table = open("out/a.csv", "w"); csv.writer(table).writerow(["x", 1])
    packed = gzip.open("out/a.gz", "wt"); packed.write("packed")
    archive = zipfile.ZipFile("out/a.zip", "w"); archive.writestr("a", "archived")
    log = Log("out/log")
    binary = open("out/b", "wb"); binary.write(b"binary")
    lines = held(); next(lines)
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    native = libc.fopen(b"out/c", b"w"); libc.fputs(b"native", ctypes.c_void_p(native))
def held():
    with open("out/held", "w") as file:
        file.write("held")
        yield
def describe(): return "ended"
"""
CONTENT = {"a.csv": b"x,1\r\n", "log": b"ended", "b": b"binary", "held": b"held", "c": b"native"}


def check_files(files: dict[str, bytes]) -> None:
    assert gzip.decompress(files.pop("a.gz")) == b"packed"
    assert b"archived" in files["a.zip"]
    assert b"PK\x05\x06" in files.pop("a.zip")  # the directory at its end, which is written when it is closed
    assert files == CONTENT


@pytest.mark.parametrize("end", ["", "import sys; sys.exit()", "import sys; sys.exit(3)", "raise ValueError('x')"])
async def test_files_that_a_script_has_not_closed_are_whole(rig: Rig, end: str) -> None:
    execution = rig.program(f"{OPEN_FILES}leave()\n{end}\n")
    outcome, _ = await rig.run(execution)
    check_files(left(execution, outcome))


async def test_daemons_keep_no_file_open_and_end_in_silence(rig: Rig) -> None:
    source = f"{OPEN_FILES}import threading, time\ndef poll():\n    while describe(): time.sleep(0.0001)\n"
    execution = rig.program(f"{source}threading.Thread(target=poll, daemon=True).start()\nleave()\n")
    outcome, observer = await rig.run(execution)
    check_files(left(execution, outcome))
    assert [line for line in observer.stderr.splitlines() if "warm process is exiting" not in line] == []


@pytest.mark.requires(Capability.FUNCTIONS)
@pytest.mark.parametrize("end", ["return 1", "import sys; sys.exit()", "raise ValueError('x')"])
async def test_files_that_a_function_has_not_closed_are_whole(rig: Rig, end: str) -> None:
    source = f"{OPEN_FILES}def job():\n    leave()\n    {end}\n"
    for _ in range(3):
        execution = rig.function(source)
        outcome, _ = await rig.run(execution)
        check_files(left(execution, outcome))


BEHIND_A_CLOSED_ONE = """
class Report:
    def __init__(self, name):
        with open("/dev/null"): self.file = open(name, "w")
        self.me = self
def leave():
    global report
    report = Report("out/a")
    report.file.write("whole")
"""


async def test_a_file_that_a_script_opened_behind_one_that_it_closed_is_whole(rig: Rig) -> None:
    execution = rig.program(f"{BEHIND_A_CLOSED_ONE}leave()\n")
    outcome, _ = await rig.run(execution)
    assert left(execution, outcome) == {"a": b"whole"}


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_file_that_a_function_opened_behind_one_that_it_closed_is_whole(rig: Rig) -> None:
    source = f"{BEHIND_A_CLOSED_ONE}def job(n):\n    if n: leave()\n"
    for number in range(4):
        execution = rig.function(source, number)
        outcome, _ = await rig.run(execution)
        assert left(execution, outcome) == ({"a": b"whole"} if number else {})


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_file_that_a_module_opens_is_each_job_s_own(rig: Rig) -> None:
    source = "file = open('out/a', 'w')\ndef job(n): file.write(str(n))\n"
    for number in range(3):
        execution = rig.function(source, number)
        outcome, _ = await rig.run(execution)
        assert left(execution, outcome) == {"a": str(number).encode()}


THREADS = """
import atexit, sys, threading, time
def write(name):
    time.sleep(0.3)
    with open("out/" + name, "w") as file: file.write(name)
atexit.register(write, "module")
def leave():
    threading.Thread(target=write, args=["thread"]).start()
    threading.Thread(target=lambda: 1 / 0).start()
    atexit.register(write, "call")
    @atexit.register
    def fail(): raise KeyError("lost")
"""


def check_ends(files: dict[str, bytes], stderr: str) -> None:
    assert files == {name: name.encode() for name in ("module", "thread", "call")}
    assert "Exception in thread" in stderr
    assert "ZeroDivisionError" in stderr
    assert "Exception ignored in atexit callback" in stderr
    assert "KeyError: 'lost'" in stderr


async def test_a_script_ends_with_its_threads_and_exit_handlers(rig: Rig) -> None:
    execution = rig.program(f"{THREADS}leave()\n")
    outcome, observer = await rig.run(execution)
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    check_ends(left(execution, outcome), observer.stderr)


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_function_ends_with_its_threads_and_exit_handlers(rig: Rig) -> None:
    source = f"{THREADS}def job(n):\n    leave()\n    return n\n"
    for number in range(2):
        execution = rig.function(source, number)
        outcome, observer = await rig.run(execution)
        assert json.loads(bytes(outcome.result or b"")) == number
        assert outcome.started_at is not None
        assert outcome.finished_at - outcome.started_at >= 900_000  # what it waits for is its own time
        check_ends(left(execution, outcome), observer.stderr)


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_the_timeout_counts_what_a_function_waits_for_at_its_end(rig: Rig) -> None:
    source = "import threading, time\ndef job(): threading.Thread(target=time.sleep, args=[600]).start()\n"
    outcome, _ = await rig.run(rig.function(source, timeout=1, grace=0))
    assert outcome.kind is OutcomeKind.TIMED_OUT


@pytest.mark.integration
@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_function_that_waits_for_a_thread_names_it(rig: Rig) -> None:
    source = (
        "import threading, time\ndef job(): threading.Thread(target=time.sleep, args=[600], name='poller').start()\n"
    )
    running = rig.begin(rig.function(source))
    await running.observer.wait_for_output("still waiting for its threads 'poller'")


@pytest.mark.requires(Capability.WARM)
async def test_a_log_that_a_module_keeps_open_costs_no_process_and_is_written(rig: Rig) -> None:
    log = rig.root / "log"
    source = f"import os\nlog = open({str(log)!r}, 'a')\ndef job(n):\n    log.write(str(n))\n    return os.getpid()\n"
    grants = Grants(write=(str(rig.root),))
    pids = set()
    for number in range(4):
        outcome, _ = await rig.run(rig.function(source, number, grants=grants))
        pids.add(bytes(outcome.result or b""))
        assert log.read_text() == "0123"[: number + 1]
    assert len(pids) <= rig.settings.slots


@pytest.mark.requires(Capability.WARM)
async def test_a_function_may_forbid_itself_more_files(rig: Rig) -> None:
    source = """
import resource
def job():
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (15, hard))
    return 1
"""
    for _ in range(2):
        outcome, _ = await rig.run(rig.function(source))
        assert outcome.kind is OutcomeKind.COMPLETED, outcome.error


DATABASE = """
import sqlite3
def job():
    global database
    database = sqlite3.connect("out/a.db", isolation_level=None)
    database.execute("pragma journal_mode=wal")
    database.execute("create table notes (text)")
    database.execute("insert into notes values ('kept')")
"""


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_database_that_a_function_has_not_closed_is_one_whole_file(rig: Rig, tmp_path: Path) -> None:
    for _ in range(2):
        execution = rig.function(DATABASE)
        outcome, _ = await rig.run(execution)
        files = left(execution, outcome)
        assert list(files) == ["a.db"]
        (tmp_path / "a.db").write_bytes(files["a.db"])
        with closing(sqlite3.connect(tmp_path / "a.db")) as database:
            assert database.execute("select text from notes").fetchall() == [("kept",)]
