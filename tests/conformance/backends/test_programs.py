"""Programs on every backend: exit codes, streams, surroundings, files, limits. The plain process is the oracle."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import msgspec
import pytest

import blixard
from blixard.domain.grants import Grants, InputFile
from blixard.domain.job_io.manifest import Manifest, ManifestFile
from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.contract import OutputStream
from blixard.execution.backends.files.input_directory import build_directory
from tests.passing_time import let_time_pass

from .harness import BackendHarness, Capability, Rig, left


@pytest.mark.every_level
def test_every_capability_is_had_or_its_lack_explained(harness: BackendHarness) -> None:
    assert harness.capabilities | set(harness.lacks) == set(Capability)
    assert not harness.capabilities & set(harness.lacks)
    assert all(harness.lacks.values())


@pytest.mark.parametrize("code", [0, 100])
@pytest.mark.every_level
async def test_an_outcome_tells_the_exit_code_and_when_it_ran(rig: Rig, code: int) -> None:
    before = time.time_ns() // 1000
    outcome, _ = await rig.run(rig.program(f"import sys; sys.exit({code})"))
    after = time.time_ns() // 1000
    assert outcome.kind is (OutcomeKind.COMPLETED if code == 0 else OutcomeKind.FAILED)
    assert outcome.exit_code == code
    assert (outcome.error is None) is (code == 0)
    assert outcome.started_at is not None
    assert outcome.finished_at is not None
    assert before - 1000 <= outcome.started_at <= outcome.finished_at <= after + 1000


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.parametrize("number", [6, 9, 11, 15])
@pytest.mark.any_payload
async def test_death_by_signal_is_a_failure_with_128_and_its_number(rig: Rig, number: int) -> None:
    outcome, _ = await rig.run(
        rig.program(
            f"import os, signal; signal.signal({number}, 0) if {number} != 9 else 0; os.kill(os.getpid(), {number}); "
            "signal.pause()"
        )
    )
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.exit_code == 128 + number
    assert outcome.error is not None
    assert outcome.error.type == "KilledBySignal"


@pytest.mark.every_level
async def test_both_streams_arrive_complete_and_in_order(rig: Rig) -> None:
    source = "import sys\nfor i in range(300):\n    print('out', i)\n    print('err', i, file=sys.stderr)\n"
    outcome, heard = await rig.run(rig.program(source))
    assert heard.stdout == "".join(f"out {i}\n" for i in range(300))
    assert heard.stderr == "".join(f"err {i}\n" for i in range(300))
    assert outcome.output_bytes == len(heard.data())
    assert not outcome.output_truncated


async def test_bytes_that_are_not_text_arrive_untouched_and_need_no_final_newline(rig: Rig) -> None:
    _, heard = await rig.run(rig.program("import sys; sys.stdout.buffer.write(bytes(range(256)))"))
    assert heard.data(OutputStream.STDOUT) == bytes(range(256))


@pytest.mark.requires(Capability.PROGRAM_EXITS)
async def test_an_uncaught_exception_prints_its_traceback_and_exits_with_1(rig: Rig) -> None:
    outcome, heard = await rig.run(rig.program("def deep():\n    raise ValueError('reason')\ndeep()\n"))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.exit_code == 1
    assert "ValueError: reason" in heard.stderr
    assert "in deep" in heard.stderr
    assert outcome.error is not None
    if Capability.PROGRAM_TRACEBACK in rig.harness.capabilities:
        assert (outcome.error.type, outcome.error.message) == ("ValueError", "reason")
        assert outcome.error.traceback is not None
        assert "in deep" in outcome.error.traceback
        assert "blixard" not in outcome.error.traceback


@pytest.mark.requires(Capability.ENVIRONMENT_PATHS)
@pytest.mark.any_payload
async def test_the_time_is_that_of_the_zone_in_its_environment(rig: Rig) -> None:
    source = "import time; print(time.tzname[0], time.strftime('%Z'), time.localtime(0).tm_hour)"
    _, heard = await rig.run(rig.program(source, environment={"TZ": "ABC-3"}))
    assert heard.stdout == "ABC ABC 3\n"
    _, heard = await rig.run(rig.program(source))
    assert heard.stdout != "ABC ABC 3\n"


@pytest.mark.guard
async def test_arguments_and_environment_arrive_as_given_and_nothing_of_the_worker_s_is_inherited(rig: Rig) -> None:
    words = ["", "two words", "ünïcode", "--flag", "$HOME", "a\nb"]
    source = "import json, os, sys; print(json.dumps([sys.argv[1:], dict(os.environ)]))"
    execution = rig.program(source, words, environment={"GREETING": "hello=you"})
    _, heard = await rig.run(execution)
    given, seen = json.loads(heard.stdout)
    assert given == words
    assert seen["GREETING"] == "hello=you"
    assert seen["BLIXARD_JOB_ID"] == execution.ref.job_id
    assert seen["BLIXARD_ATTEMPT"] == "1"
    assert seen["BLIXARD_NAMESPACE"] == "default"
    assert "BLIXARD_TEST_SECRET" not in seen
    usual = {
        "PATH",
        "HOME",
        "TMPDIR",
        "LANG",
        "PWD",
        "GREETING",
        "LC_CTYPE",
        "PYTHONHOME",
        "PYTHONPATH",
        "PYTHONDONTWRITEBYTECODE",
    }
    assert {name for name in seen if not name.startswith("BLIXARD_")} <= usual


PRIVATE_DIRECTORIES = """
import os, tempfile
for name in ("HOME", "TMPDIR"):
    directory = os.environ[name]
    # An installation below /tmp is mounted at the same path in the sandbox.
    found = [x for x in os.listdir(directory) if not any(f"{p}/".startswith(f"{directory}/{x}/") for p in INSTALLED)]
    assert found == [], (name, found)
    open(directory + "/x", "w").close()
assert os.environ["LANG"] == "C.UTF-8"
assert os.environ["PATH"]
with tempfile.NamedTemporaryFile() as file:
    assert file.name.startswith(os.environ["TMPDIR"])
"""


@pytest.mark.requires(Capability.ENVIRONMENT_PATHS)
@pytest.mark.guard
async def test_home_and_tmpdir_are_private_and_writable(rig: Rig) -> None:
    source = f"INSTALLED = {[sys.prefix, sys.base_prefix, blixard.__file__]!r}{PRIVATE_DIRECTORIES}"
    for _ in range(2):
        outcome, heard = await rig.run(rig.program(source))
        assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr


async def test_the_working_directory_is_private_and_empty_but_for_the_output_directory(rig: Rig) -> None:
    source = (
        "import os\nprint(sorted(os.listdir('.')))\n"
        "os.mkdir('d'); open('d/left', 'w').write('x'); open('left', 'w').write('x')\n"
    )
    for _ in range(2):
        outcome, heard = await rig.run(rig.program(source))
        assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
        assert heard.stdout == "['out']\n"


async def test_inputs_lie_at_their_paths_whatever_another_job_did_to_its_own(rig: Rig) -> None:
    inputs = {"a.txt": b"first", "deep/er/b.bin": bytes(range(256))}
    source = (
        "import os\n"
        "print(open('a.txt').read(), open('deep/er/b.bin', 'rb').read() == bytes(range(256)))\n"
        "try:\n    os.chmod('a.txt', 0o600); open('a.txt', 'w').write('changed')\nexcept OSError: pass\n"
    )
    execution = rig.program(source, inputs=inputs)
    for ref in (execution.ref, rig.next_ref()):
        outcome, heard = await rig.run(msgspec.structs.replace(execution, ref=ref))
        assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
        assert heard.stdout == "first True\n"
        assert execution.blobs[execution.inputs[0].digest].read_bytes() == b"first"


async def test_inputs_can_be_directories(rig: Rig) -> None:
    source = (
        "import os\n"
        "print(sorted(os.listdir('in/data')), open('in/data/sub/a.txt').read())\n"
        "try:\n    os.chmod('in/data/sub/a.txt', 0o600); open('in/data/sub/a.txt', 'w').write('changed')\n"
        "except OSError: pass\n"
    )
    execution = rig.program(source, inputs={"a.txt": b"first"})
    digest = execution.inputs[0].digest
    directory = InputFile(path="in/data/", digest="0" * 64)
    built = execution.blobs[digest].with_name("built")
    build_directory(Manifest((ManifestFile("sub/a.txt", digest),), ("empty", "sub")), execution.blobs, built)
    blobs = {**execution.blobs, directory.key: built}
    outcome, heard = await rig.run(msgspec.structs.replace(execution, inputs=(directory,), blobs=blobs))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert heard.stdout == "['empty', 'sub'] first\n"
    assert (built / "sub/a.txt").read_bytes() == b"first"


@pytest.mark.guard
async def test_files_can_be_read_and_written_where_granted(rig: Rig) -> None:
    given, taken = rig.root / "given", rig.root / "taken"
    given.mkdir()
    taken.mkdir()
    taken.chmod(0o777)
    (given / "in.txt").write_text("input")
    (given / "in.txt").chmod(0o644)
    source = f"text = open({str(given / 'in.txt')!r}).read(); open({str(taken / 'out.txt')!r}, 'w').write(text.upper())"
    grants = Grants(read=(str(given),), write=(str(taken),))
    outcome, heard = await rig.run(rig.program(source, grants=grants))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert (taken / "out.txt").read_text() == "INPUT"


@pytest.mark.requires(Capability.FILES_PRIVATE)
@pytest.mark.guard
async def test_what_was_not_granted_is_not_there(rig: Rig) -> None:
    secret = rig.root / "secret"
    secret.write_text("secret")
    secret.chmod(0o644)
    outcome, heard = await rig.run(rig.program(f"open({str(secret)!r}).read()"))
    assert outcome.kind is OutcomeKind.FAILED
    assert "secret" not in heard.stdout


async def test_stdin_is_empty_unless_given(rig: Rig) -> None:
    source = "import sys; print(repr(sys.stdin.read()))"
    _, heard = await rig.run(rig.program(source))
    assert heard.stdout == "''\n"
    _, heard = await rig.run(rig.program(source, stdin=b"line 1\nline 2"))
    assert heard.stdout == "'line 1\\nline 2'\n"


@pytest.mark.every_level
async def test_stdin_comes_while_the_program_runs(rig: Rig) -> None:
    reading, writing = os.pipe()
    try:
        execution = rig.program("import sys\nfor line in sys.stdin: print('read', line.strip(), flush=True)")
        running = rig.begin(msgspec.structs.replace(execution, stdin=Path(f"/dev/fd/{reading}")))
        for word in ("one", "two"):
            os.write(writing, f"{word}\n".encode())
            await running.observer.wait_for_output(f"read {word}")
    finally:
        os.close(writing)
        os.close(reading)
    assert (await running.end()).kind is OutcomeKind.COMPLETED


@pytest.mark.guard
async def test_a_program_that_runs_too_long_is_ended(rig: Rig) -> None:
    running = rig.begin(rig.program("print('here', flush=True)\nwhile True: pass\n", timeout=600))
    await running.observer.wait_for_output("here")
    let_time_pass(600)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.TIMED_OUT
    assert outcome.exit_code == 124
    assert outcome.error is not None
    assert outcome.error.type == "TimedOut"
    assert "600 s" in outcome.error.message
    assert running.observer.stdout == "here\n"


@pytest.mark.requires(Capability.MEMORY_LIMIT)
@pytest.mark.guard
async def test_a_program_cannot_use_more_memory_than_its_limit(rig: Rig) -> None:
    source = "data = []\nfor _ in range(2000): data.append(bytes(b'x') * 1_000_000)\n"
    outcome, _ = await rig.run(rig.program(source, memory_mb=256))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None


@pytest.mark.requires(Capability.MEMORY_LIMIT)
async def test_a_program_may_use_the_memory_of_its_limit(rig: Rig) -> None:
    outcome, heard = await rig.run(rig.program("data = b'x' * 100_000_000; print(len(data))", memory_mb=512))
    assert outcome.kind is OutcomeKind.COMPLETED, (outcome, heard.stderr)
    assert heard.stdout == "100000000\n"


@pytest.mark.any_payload
@pytest.mark.every_level
async def test_output_beyond_the_cap_is_dropped_and_counted(rig: Rig) -> None:
    source = "import sys\nfor i in range(2000): sys.stdout.write('x' * 99 + '\\n')\nsys.stdout.flush()\nsys.exit(7)\n"
    outcome, heard = await rig.run(rig.program(source, max_output_bytes=1000))
    assert outcome.exit_code == 7
    assert outcome.output_truncated
    assert outcome.output_bytes == 200_000
    assert heard.data() == (b"x" * 99 + b"\n") * 10


@pytest.mark.any_payload
async def test_output_of_exactly_the_cap_is_whole(rig: Rig) -> None:
    outcome, heard = await rig.run(rig.program("print('x' * 999)", max_output_bytes=1000))
    assert not outcome.output_truncated
    assert outcome.output_bytes == len(heard.data()) == 1000


@pytest.mark.any_payload
async def test_much_output_does_not_stall_the_program(rig: Rig) -> None:
    source = "import sys\nblock = b'y' * 65535 + b'\\n'\nfor i in range(80): sys.stdout.buffer.write(block)\n"
    outcome, heard = await rig.run(rig.program(source, max_output_bytes=64 * 1024 * 1024))
    assert outcome.kind is OutcomeKind.COMPLETED
    assert len(heard.data()) == outcome.output_bytes == 80 * 65536
    assert not outcome.output_truncated


@pytest.mark.requires(Capability.PROCESSES)
@pytest.mark.any_payload
async def test_output_of_child_processes_is_captured(rig: Rig) -> None:
    source = (
        "import subprocess, sys\nsubprocess.run([sys.executable, '-c', 'import sys; print(\"child out\"); "
        'print("child err", file=sys.stderr)\'], check=True)\n'
    )
    outcome, heard = await rig.run(rig.program(source))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert (heard.stdout, heard.stderr) == ("child out\n", "child err\n")


async def test_what_a_failed_program_leaves_in_its_output_directory_comes_out(rig: Rig) -> None:
    execution = rig.program("with open('out/report.txt', 'w') as f: f.write('done')\nraise SystemExit(3)")
    outcome, _ = await rig.run(execution)
    assert outcome.exit_code == 3
    assert left(execution, outcome) == {"report.txt": b"done"}


async def test_a_program_sees_its_tick_and_attempt(rig: Rig) -> None:
    job = rig.program("import os; print(os.environ['BLIXARD_SCHEDULED_FOR'], os.environ['BLIXARD_ATTEMPT'])")
    tick, ref = "2026-11-01T02:00:00Z", msgspec.structs.replace(job.ref, attempt=2)
    _, heard = await rig.run(msgspec.structs.replace(job, ref=ref, unstarted_claims=1, scheduled_for=tick))
    assert heard.stdout.split() == [tick, "1"]


async def test_a_program_sees_its_trace_context(rig: Rig) -> None:
    job = rig.program("import os; print(os.environ['TRACEPARENT'])")
    _, heard = await rig.run(msgspec.structs.replace(job, headers={"traceparent": "00-ab"}))
    assert heard.stdout == "00-ab\n"
