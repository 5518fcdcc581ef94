"""Sandboxed jobs that begin with any installed library loaded, here matplotlib. What they find is what their own import
would have made.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

import pytest

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.execution.backends.zygote import libraries
from blixard.system import available_memory
from tests.support.preloading import answer, backend, place
from tests.waiting import PATIENCE

__all__ = ["backend", "place"]
JOBS = """
import sys
WAS_LOADED = "matplotlib" in sys.modules
import os
{first}
import matplotlib

def was_loaded():
    return WAS_LOADED

def look():
    directory = matplotlib.get_configdir()
    return [matplotlib.rcParams._get_backend_or_none(), os.environ["HOME"], directory,
            os.path.isdir(directory), os.getuid()]

def list_cache():
    return os.listdir(matplotlib.get_cachedir())
"""


async def until_loaded(backend: SandboxBackend, place: Path) -> int:
    """Run jobs until one finds the library loaded. Return how many have imported it."""
    count = 0
    async with asyncio.timeout(PATIENCE):
        while not await answer(backend, place, "was_loaded"):
            count += 1
    return count


async def test_jobs_after_the_first_wait_for_a_tested_library(backend: SandboxBackend, place: Path) -> None:
    (place / "jobs.py").write_text(JOBS.format(first=""))
    imported = await answer(backend, place, "look")
    assert [await answer(backend, place, "was_loaded") for _ in range(3)] == [True] * 3
    assert await answer(backend, place, "look") == imported


async def test_a_single_job_imports_a_library_itself(backend: SandboxBackend, place: Path) -> None:
    (place / "jobs.py").write_text(JOBS.format(first=""))
    assert await answer(backend, place, "was_loaded") is False


async def test_a_job_that_waits_for_the_zygote_counts_as_one_job(tmp_path, place):
    (place / "jobs.py").write_text(JOBS.format(first=""))
    backend = SandboxBackend(BackendSettings(scratch=tmp_path, slots=1, waits_for_jobs=True))
    await backend.start()
    try:
        assert [await answer(backend, place, "was_loaded") for _ in range(2)] == [False, True]
    finally:
        await backend.stop()


async def test_a_job_finds_the_files_that_its_libraries_wrote_at_home(backend: SandboxBackend, place: Path) -> None:
    (place / "jobs.py").write_text(JOBS.format(first="import matplotlib.font_manager"))
    imported = await answer(backend, place, "list_cache")
    await until_loaded(backend, place)
    assert await answer(backend, place, "list_cache") == imported != []


async def test_tested_libraries_are_preloaded_although_a_later_one_cannot_be(
    backend: SandboxBackend, place: Path
) -> None:
    (place / "jobs.py").write_text(JOBS.format(first="import matplotlib, apsw"))
    assert await until_loaded(backend, place) >= 2, "a job waited for an untested library"


async def test_a_variable_of_the_job_holds_when_a_library_is_imported(backend: SandboxBackend, place: Path) -> None:
    (place / "jobs.py").write_text(JOBS.format(first=""))
    await until_loaded(backend, place)
    assert await answer(backend, place, "was_loaded", MPLBACKEND="svg") is False
    look = await answer(backend, place, "look", MPLBACKEND="svg")
    assert isinstance(look, list)
    assert look[0] == "svg"


async def test_a_variable_that_the_job_s_file_sets_holds(backend: SandboxBackend, place: Path) -> None:
    (place / "jobs.py").write_text(JOBS.format(first="os.environ['MPLBACKEND'] = 'svg'"))
    for _ in range(4):
        look = await answer(backend, place, "look")
        assert isinstance(look, list)
        assert look[0] == "svg"
    assert await answer(backend, place, "was_loaded") is False


def test_a_library_is_loaded_where_it_sees_no_more_than_a_job(tmp_path: Path) -> None:
    program = f"""
import os, socket, subprocess
from blixard.execution.backends.zygote.libraries import _confine
ours = os.geteuid(), dict(os.environ)
server = socket.create_server(("127.0.0.1", 0))
come_back = _confine(network=False)
assert socket.socket().connect_ex(server.getsockname()), "it reaches the host's network"
assert socket.gethostname() == "blixard"
assert int(open("/proc/self/oom_score_adj").read()) >= 500, "workers are killed before it"
user = subprocess.run(["/bin/sh", "-p", "-c", "id -ru"], capture_output=True, check=True).stdout
assert int(user) != 0, "programs that a library starts could become root"
assert not os.path.exists({str(tmp_path)!r}), "it sees files of the host"
assert os.geteuid() != 0
assert os.environ["HOME"] == "/home/job"
for name in ("/usr/made", "/made", "/etc/made"):
    try:
        open(name, "w")
    except OSError:
        continue
    raise SystemExit(f"{{name}} can be written")
open(os.path.expanduser("~/made"), "w").close()
assert come_back()
assert os.path.exists({str(tmp_path)!r})
assert ours == (os.geteuid(), dict(os.environ))
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("leaves_a_file", [False, True])
def test_an_environment_under_tmp_does_not_prevent_preloading(leaves_a_file):
    """Its mount point in the sandbox's /tmp is not a file that a library left there."""
    program = f"""
from blixard.execution.backends.zygote.libraries import _confine
restore = _confine(network=False)
if {leaves_a_file}:
    open("/tmp/left", "w").close()
assert restore() is not {leaves_a_file}
"""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        Path(directory).chmod(0o755)
        venv.create(directory, symlinks=True)
        (site_packages,) = Path(directory).glob("lib/*/site-packages")
        (site_packages / "tests.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})")
        subprocess.run([f"{directory}/bin/python", "-c", program], check=True)


def test_a_setting_in_the_job_s_directory_is_read_by_its_own_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(libraries, "_loaded", {"matplotlib"})
    libraries.begin_job(str(tmp_path))
    (tmp_path / "matplotlibrc").write_text("backend: svg\n")
    with pytest.raises(libraries.LibraryShadowed):
        libraries.begin_job(str(tmp_path))


@pytest.mark.parametrize(
    ("code", "is_fit"),
    [
        ("import os; os.environ['LIBRARY_NEEDS'] = '1'", True),
        ("import os; os.environ['PATH'] = '/elsewhere'", False),
        ("import os; os.environ.pop('PATH')", False),
        ("import socket; connection = socket.socket()", False),
        ("file = open('/dev/null')", False),
        ("import subprocess; process = subprocess.Popen(['sleep', '5'], stdout=-3)", False),
        ("import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)", False),
        ("import random; numbers = random.Random()", False),
        ("import numpy; numbers = numpy.random.default_rng(7)", False),
        ("import numpy; token = numpy.random.default_rng().random()", False),
        ("import numpy; token = numpy.random.random()", False),
        ("import random; random.seed(7)", False),
        ("import uuid; token = uuid.uuid4()", False),
        ("from time import time; started = time()", False),
        ("import datetime; today = datetime.date.today()", False),
        ("import os; owner = os.getpid()", False),
        ("import os; job = os.getenv('BLIXARD_JOB_ID')", False),
        ("import os; os.chdir('/')", False),
        ("import apsw", False),
        ("import os, pandas, numpy.random; os.environ['LIBRARY_NEEDS'] = '1'", True),
        ("import os, numpy; os.environ['LIBRARY_NEEDS'] = '1'", True),
        ("import tempfile; name = tempfile.mktemp()", False),
        ("import os, tempfile; tempfile.gettempdir(); os.environ['LIBRARY_NEEDS'] = '1'", True),
        ("raise SystemExit(0)", False),
    ],
)
def test_a_library_that_keeps_something_is_imported_by_each_job(tmp_path: Path, code: str, is_fit: bool) -> None:
    (tmp_path / "library.py").write_text(code)
    program = f"""
import sys; sys.path.append({str(tmp_path)!r})
from blixard.execution.backends.zygote.libraries import load_libraries; print(load_libraries(['library']))
from blixard.execution.backends.environment import replace_environment; import os
replace_environment({{}}); print(os.environ.get('LIBRARY_NEEDS'))
"""
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert said[0] == str(is_fit)
    if is_fit:
        assert said[1] == "1", "a job lacks what the import has set"


def test_each_job_draws_other_numbers_from_a_library_s_generator(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(
        "import numpy\nnumbers, old = numpy.random.default_rng(), numpy.random.RandomState()\n"
    )
    program = f"""
import os, sys; sys.path.append({str(tmp_path)!r})
from blixard.execution.backends import generators
from blixard.execution.backends.zygote import libraries
libraries.is_known_fork_safe = lambda _: True  # like scipy, which has such generators
assert libraries.load_libraries(["library"])
import library, numpy
for _ in range(2):
    if os.fork() == 0:
        libraries.begin_job("")
        print(library.numbers.random(), library.old.random_sample(), numpy.random.random(), flush=True)
        os._exit(0)
    os.wait()
print(len(generators._entropy))
numpy.random.default_rng()
print(len(generators._entropy))
"""
    *drawn, before, after = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout.split()
    assert len(set(drawn)) == 6
    assert before == after, "seeds are noted for ever"


@pytest.mark.parametrize(
    ("action", "is_clean"),
    [
        ("print('hello')", False),
        ("import warnings; warnings.warn('old')", False),
        ("open('log', 'w')", False),
        ("open('/home/job/large', 'wb').write(bytes(2 << 20))", False),
        ("open('/dev/shm/log', 'w')", False),
        ("open('/dev/shm/__KMP_REGISTERED_LIB_7_65534', 'w')", True),  # as torch does with the OpenMP of LLVM
    ],
)
def test_what_a_library_prints_or_writes_comes_from_each_job(action: str, is_clean: bool) -> None:
    program = f"""
from blixard.execution.backends.zygote.libraries import _confine
come_back = _confine(network=False)
{action}
raise SystemExit(come_back())
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == is_clean


def test_a_library_that_keeps_the_output_stream_can_write_there(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text("import sys\ndef say(text, file=sys.stdout): file.write(text)\n")
    program = f"""
import os, sys; sys.path.append({str(tmp_path)!r})
from blixard.execution.backends.zygote.libraries import load_libraries
assert load_libraries(["library"])
import library; library.say("hello\\n"); os._exit(0)
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"hello\n"


def test_a_library_that_hangs_is_ended(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(
        "import time\ntry:\n    time.sleep(600)\nexcept Exception:\n    time.sleep(600)\n"
    )
    program = f"""
import sys; sys.path.append({str(tmp_path)!r})
from blixard.execution.backends.zygote import libraries
libraries.LOAD_SECONDS = 1
libraries.load_libraries(["library"])
"""
    assert subprocess.run([sys.executable, "-c", program], check=False, timeout=60).returncode == -signal.SIGALRM


def test_a_library_that_crashes_is_not_loaded_again_for_each_job() -> None:
    program = """
import os, signal
from blixard.system.packet_socket import create_socket_pair
from blixard.execution.backends.zygote import server
from blixard.execution.backends.zygote.messages import Outside

gate, opener = os.pipe()
server.load_confined = lambda *_, **__: os.read(gate, 1) and os.kill(os.getpid(), signal.SIGSEGV)
backend, line = create_socket_pair()
zygote = server.Zygote(line, None)
crashing = Outside((), ("crashing",))
assert zygote._forward(crashing, b"a request", ())
assert not zygote._forward(Outside((), ("other",)), b"a request", ()), "two load at once"
os.write(opener, b"x")
os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
zygote._on_readable(*zygote._branches.values())
assert not zygote._forward(crashing, b"a request", ())
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_processes_with_libraries_hold_a_share_of_the_memory_together(monkeypatch: pytest.MonkeyPatch) -> None:
    free = 1600
    monkeypatch.setattr(available_memory, "available_mb", lambda: free)
    held = [100 * MIB]
    free -= 100
    assert libraries.next_preload_memory_limit(held) == 300 * MIB
    held.append(300 * MIB)
    free -= 300
    assert libraries.next_preload_memory_limit(held) == 0
    free = 64_000
    assert libraries.next_preload_memory_limit(held) == libraries.MAX_LOADED_BYTES
    program = (
        "from blixard.execution.backends.zygote.libraries import load_libraries as load; print(load([], 0), load([]))"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"False True\n"


def test_a_cancelled_timer_does_not_prevent_preloading():
    program = """
import sys, threading
from blixard.execution.backends.fork_safety import ForkCheck
check, timer = ForkCheck(), threading.Timer(60, print)
sys.setswitchinterval(60)  # As on a busy host, the timer's thread does not get to run.
timer.start()
timer.cancel()
print(check.find_fork_hazard())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "None\n"
