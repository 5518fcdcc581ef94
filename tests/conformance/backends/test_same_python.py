"""Python code finds the same around it without a sandbox, in one, and in a virtual machine."""

from __future__ import annotations

import sys

import pytest

from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.contract import OutputStream

from .harness import Capability, Rig, left

pytestmark = [pytest.mark.integration, pytest.mark.asyncio]

DEPTH = 985
"""Almost all of the 1,000 frames that Python allows."""
DEEP = f"""
def down(left):
    return left and down(left - 1)

def job():
    return down({DEPTH})
"""
IN_ORDER = """
import os, subprocess

def job():
    for number in range(10):
        print("own", number)
        subprocess.run(["echo", "child", str(number)], check=True)
        os.write(1, b"native %d\\n" % number)
"""

ENDS = """
import os, subprocess, time

shell = "sleep 0.2 > /dev/null & echo $!"
pid = int(subprocess.run(["sh", "-c", shell], stdout=subprocess.PIPE, check=True).stdout)
while os.path.exists(f"/proc/{pid}"):
    time.sleep(0.01)
"""
LEAVES = """
import os, subprocess
KEPT = []

def job():
    print(os.fsdecode(b"caf\\xe9"))
    KEPT.append(os.popen("cat", "w"))
    KEPT[0].write("piped\\n")
    subprocess.Popen(["sleep", "1234"])
"""


def describe_killed(command: str) -> str:
    name = repr(command) if sys.platform == "linux" else "process "
    return f"blixard: killed processes still running when the job finished: {name}"


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_function_may_call_as_deeply_as_a_program_of_its_own(rig: Rig) -> None:
    outcome, _ = await rig.run(rig.function(DEEP))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error


@pytest.mark.requires(Capability.CALLS)
async def test_a_script_may_call_as_deeply_as_a_program_of_its_own(rig: Rig) -> None:
    outcome, _ = await rig.run(rig.program(f"{DEEP}\njob()"))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error


@pytest.mark.requires(Capability.CALLS, Capability.PROGRAM_EXITS)
@pytest.mark.parametrize(
    ("action", "code", "said"),
    [("print", 1, ["ValueError: no"]), ("sys.exit(3) or print", 3, []), ("nothing", 1, None)],
)
async def test_a_script_s_own_hook_is_told_of_its_error(
    rig: Rig, action: str, code: int, said: list[str] | None
) -> None:
    source = (
        f"import sys\nsys.excepthook = lambda kind, error, _: {action}(f'{{kind.__name__}}: {{error}}')\n"
        "raise ValueError('no')"
    )
    outcome, heard = await rig.run(rig.program(source))
    assert outcome.exit_code == code
    if said is not None:
        assert (heard.data().decode().splitlines(), heard.stderr) == (said, "")
    else:  # the hook itself fails, and both errors are shown
        assert "NameError" in heard.stderr
        assert heard.stderr.endswith("ValueError: no\n")


@pytest.mark.requires(Capability.CALLS)
async def test_input_that_is_no_text_can_be_read_and_written_again(rig: Rig) -> None:
    source = "import sys\nsys.stdout.buffer.write(sys.stdin.read().encode(errors='surrogateescape'))"
    outcome, heard = await rig.run(rig.program(source, stdin=b"caf\xe9\n"))
    assert (outcome.kind, heard.data()) == (OutcomeKind.COMPLETED, b"caf\xe9\n"), outcome.error


@pytest.mark.requires(Capability.FUNCTIONS, Capability.FUNCTION_STREAMS_ORDERED)
async def test_what_a_function_prints_and_what_its_child_processes_write_keep_their_order(rig: Rig) -> None:
    outcome, heard = await rig.run(rig.function(IN_ORDER))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert heard.data().decode() == "".join(f"own {n}\nchild {n}\nnative {n}\n" for n in range(10))


@pytest.mark.requires(Capability.FUNCTIONS)
@pytest.mark.parametrize("crash", ["os.kill(os.getpid(), 9)", "ctypes.string_at(0)"], ids=["kill", "segfault"])
async def test_every_printed_line_survives_a_crash(rig: Rig, crash: str) -> None:
    source = f"import ctypes, os\ndef job():\n    for n in range(3000): print(n)\n    {crash}\n"
    outcome, heard = await rig.run(rig.function(source))
    assert outcome.kind is not OutcomeKind.COMPLETED
    assert heard.stdout.split() == list(map(str, range(3000)))


@pytest.mark.requires(Capability.FUNCTIONS)
@pytest.mark.parametrize("is_script", [False, True], ids=["function", "script"])
async def test_processes_that_are_left_may_finish_and_others_are_named(rig: Rig, *, is_script: bool) -> None:
    """A program of its own would leave them behind, and what they write would still come."""
    outcome, heard = await rig.run(rig.program(f"{LEAVES}\njob()") if is_script else rig.function(LEAVES))
    assert (outcome.kind, heard.data(OutputStream.STDOUT)) == (OutcomeKind.COMPLETED, b"caf\xe9\npiped\n")
    assert describe_killed("sleep 1234") in heard.stderr


@pytest.mark.requires(Capability.PROCESSES)
async def test_programs_open_their_streams_by_name(rig: Rig) -> None:
    shell = "cat <(echo one) /dev/fd/3 3<<< two > /dev/stdout; cat /dev/stdin > /dev/stderr"
    outcome, heard = await rig.run(
        rig.program(f"import subprocess\nsubprocess.run(['bash', '-c', {shell!r}], check=True)", stdin=b"three\n")
    )
    assert (outcome.kind, heard.stdout, heard.stderr) == (OutcomeKind.COMPLETED, "one\ntwo\n", "three\n")


@pytest.mark.requires(Capability.PROCESSES, Capability.PROGRAM_EXITS)
async def test_a_background_process_that_has_ended_is_gone(rig: Rig) -> None:
    """Who stops a daemon waits until there is no such process any more.

    Functions that share a process see it until they return.
    """
    outcome, heard = await rig.run(rig.program(ENDS))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error or heard.stderr


@pytest.mark.requires(Capability.PROCESSES)
async def test_what_a_program_leaves_in_the_background_finishes_its_files(rig: Rig) -> None:
    """As the end of a pipe does that a shell has started beside its command."""
    shell = "(sleep 0.5; echo finished; echo whole > out/late) & sleep 4321 & echo begun"
    execution = rig.program(f"import subprocess\nsubprocess.run(['sh', '-c', {shell!r}], check=True)")
    outcome, heard = await rig.run(execution)
    assert (outcome.kind, heard.data(OutputStream.STDOUT)) == (OutcomeKind.COMPLETED, b"begun\nfinished\n")
    assert describe_killed("sleep 4321") in heard.stderr
    assert left(execution, outcome) == {"late": b"whole\n"}


@pytest.mark.requires(Capability.FUNCTIONS)
@pytest.mark.parametrize("buffer", ["buffer", "detach()"])
async def test_a_function_may_put_a_stream_of_its_own_over_ours(rig: Rig, buffer: str) -> None:
    source = (
        f"import io, sys\ndef job():\n    sys.stdout = io.TextIOWrapper(sys.stdout.{buffer})\n"
        "    sys.stdout.write('whole')\n"
    )
    outcome, heard = await rig.run(rig.function(source))
    assert (outcome.kind, heard.data()) == (OutcomeKind.COMPLETED, b"whole"), outcome.error


@pytest.mark.requires(Capability.FUNCTIONS, Capability.FILES_PRIVATE)  # without a sandbox there is no limit by default
async def test_a_function_that_finds_no_memory_is_told_its_limit(rig: Rig) -> None:
    outcome, _ = await rig.run(rig.function("def job():\n    bytearray(1 << 50)\n"))
    assert outcome.error is not None
    assert outcome.error.type == "MemoryLimit"


REDIRECTED = """
import os, sys

def job():
    own = os.dup(1)
    os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT), 1)
    print("in the file")
    os.system("echo of a child")
    os.dup2(own, 1)
    print("shown")
    os.dup2(1, 2)
    print("both in one", file=sys.stderr)
    print(open("log").read())
    os.dup2(os.open("/dev/null", os.O_WRONLY), 1)
    print("dropped")
"""
SHOWN = "shown\nboth in one\nin the file\nof a child\n\n"


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_what_a_function_redirects_also_goes_where_it_says(rig: Rig) -> None:
    for _ in range(3):  # and output of the next one goes to the worker again
        outcome, observer = await rig.run(rig.function(REDIRECTED))
        assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
        assert observer.stdout == SHOWN


@pytest.mark.requires(Capability.CALLS)
async def test_what_a_script_redirects_also_goes_where_it_says(rig: Rig) -> None:
    _, observer = await rig.run(rig.program(f"{REDIRECTED}\njob()"))
    assert observer.stdout == SHOWN
