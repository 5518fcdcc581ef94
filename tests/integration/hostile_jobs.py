"""Jobs that end, say and leave what nobody should, each with how it may end: None if well, else the type of its
error."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from blixard import current_job

HOSTILE: dict[str, tuple[Callable[[], object], tuple[str | None, ...]]] = {}


def ends_by(*errors: str | None) -> Callable[[Callable[[], object]], Callable[[], object]]:
    def note(function: Callable[[], object]) -> Callable[[], object]:
        HOSTILE[function.__name__] = (function, errors)
        return function

    return note


def add(a: int, b: int) -> int:
    return a + b


def nested(depth: int) -> object:
    value: object = 1
    for _ in range(depth):
        value = [value]
    return value


def output(name: str = "") -> Path:
    return Path(os.environ["BLIXARD_OUTPUT"], name)


# Results


@ends_by("ResultTooDeep")
def result_as_deep_as_python_writes() -> object:
    return nested(980)


@ends_by("ResultNotSerializable")
def result_deeper_than_that() -> object:
    return nested(5_000)


@ends_by(None)
def result_of_many_digits() -> object:
    return 10**4_000


@ends_by(None)
def result_that_is_no_number() -> object:
    return float("nan")


@ends_by("ResultNotSerializable")
def result_with_half_a_character() -> object:
    return {"\ud800": 1}


@ends_by("ResultTooLarge")
def result_too_large() -> object:
    return "x" * 20_000_000


# Errors and exit codes


@ends_by("ValueError")
def error_with_odd_characters() -> object:
    raise ValueError("\ud800 \0 \x1b[31m")


@ends_by("ValueError")
def error_of_many_bytes() -> object:
    raise ValueError("\udcff" * 5_000_000)


@ends_by("UnicodeEncodeError")
def error_with_an_odd_name() -> object:
    raise type("\udcff", (Exception,), {})


@ends_by("SystemExit")
def exit_code_of_many_digits() -> object:
    sys.exit(10**30)


@ends_by("KilledBySignal")
def ends_its_process_group() -> object:
    os.killpg(0, signal.SIGKILL)
    return None


# Files


@ends_by("ArtifactNotKept")
def file_with_an_odd_name() -> object:
    return output("\udcff\n").touch()


@ends_by("ArtifactsTooLarge")
def directories_of_any_depth() -> object:
    os.chdir(output())
    for _ in range(100):
        Path("d" * 50).mkdir()
        os.chdir("d" * 50)
    return None


@ends_by(None)
def files_that_are_none() -> object:
    os.mkfifo(output("pipe"))
    output("link").symlink_to("/dev/zero")
    return output("locked").mkdir(0)


@ends_by(None)
def directories_that_lead_elsewhere() -> object:
    here = Path.cwd()
    output().rmdir()
    output().symlink_to("/proc")
    here.rename(f"{here}-moved")
    return here.symlink_to("/proc")


@ends_by("ArtifactsTooLarge")
def file_of_any_size() -> object:
    output("large").touch()
    return os.truncate(output("large"), 1 << 40)


# What it leaves in its process and beside it


@ends_by(None)
def thread_that_never_ends() -> object:
    def talk() -> None:
        while True:
            print("still here")

    return threading.Thread(target=talk, daemon=True).start()


@ends_by(None, "KilledBySignal")  # on a busy host, the timers can expire before this job has finished
def timers_that_kill() -> object:
    for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(timer, 0.01)
    return None


@ends_by(None, "ProcessExited")
def limits_that_leave_nothing() -> object:
    for limit in (resource.RLIMIT_FSIZE, resource.RLIMIT_NPROC, resource.RLIMIT_NOFILE):
        resource.setrlimit(limit, (0, resource.getrlimit(limit)[1]))
    return None


@ends_by(None)
def process_that_stays() -> object:
    return subprocess.Popen(["sleep", "600"], start_new_session=True).pid


@ends_by(None)
def returns_twice() -> object:
    return bool(os.fork())


@ends_by("ProcessExited")
def clock_that_is_none() -> object:
    time.time_ns = lambda: "never"  # type: ignore[assignment,return-value]  # that is the point
    return None


@ends_by(None)
def recursion_that_ends_at_once() -> object:
    return sys.setrecursionlimit(60)


@ends_by(None)
def modules_that_are_gone() -> object:
    return sys.modules.clear()


@ends_by(None)
def output_without_an_end() -> object:
    os.write(1, b"\xff\0" * 10_000)
    return sys.stdout.write("x" * 30_000_000)


@ends_by("ChannelMisused", "WorkerLost", "ProcessExited")
def closes_every_descriptor() -> object:
    return os.closerange(0, 1_000)


# What it tells


@ends_by(None)
def progress_that_is_none() -> object:
    job = current_job()
    job.tell("progress", [1])
    job.tell("progress", {"done": -1, "total": 10**400})
    job.tell("nothing", nested(900))
    job.progress(10**300, 10**301, "\0" * 100_000)
    return None


@ends_by("LimitExceeded")
def step_of_any_depth() -> object:
    return len(str(current_job().step("deep", nested, 970)))


@ends_by("LimitExceeded")
def stream_of_any_depth() -> Iterator[object]:
    yield nested(970)


@ends_by("LimitExceeded")
def child_with_arguments_of_any_depth() -> object:
    return current_job().submit(add, nested(970), 1)  # type: ignore[arg-type]  # that is the point


@ends_by("InvalidRequest")
def signal_without_a_name() -> object:
    return current_job().wait_for("\0")


@ends_by("ChannelMisused", "WorkerLost")
def nonsense_into_every_descriptor() -> object:
    for descriptor in range(3, 32):
        try:
            os.write(descriptor, b"\xc1\xff" * 100)
        except OSError:
            continue
    return None
