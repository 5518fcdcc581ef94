"""Limits on hosts with many CPUs, and without a cgroup."""

import contextlib
import tempfile
from pathlib import Path

import msgspec
import pytest

from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.support.sandbox_backend import function, place, run, run_command, settings_of

__all__ = ["place"]

RESERVE = "import mmap; mmap.mmap(-1, 1200 << 20, mmap.MAP_PRIVATE)"
USE = "import time; data = b'x' * (200 << 20); time.sleep(600)"
FOUR_PROCESSES = "import os, time; os.fork(); os.fork(); data = b'x' * (40 << 20); time.sleep(600)"
FILE = "import time; open('/tmp/a', 'wb').writelines([bytes(1 << 20)] * 150); time.sleep(600)"
SHARING = "import multiprocessing, time; data = b'x' * (60 << 20); multiprocessing.Pool(4).map(time.sleep, [1.5] * 4)"
# The child of posix_spawn shares its parent's address space while it waits for the pipe's writer.
SPAWNING = (
    "import os, subprocess; data = b'x' * (100 << 20); os.mkfifo('pipe'); "
    "subprocess.Popen('sleep 1; :>pipe', shell=True); actions = [(os.POSIX_SPAWN_OPEN, 0, 'pipe', 0, 0)]; "
    "os.waitpid(os.posix_spawnp('true', ['true'], {}, file_actions=actions), 0); os.remove('pipe')"
)
FILL = "import ctypes, mmap, os, time; fill = lambda f, mb: [os.write(f, bytes(1 << 20)) for _ in range(mb)]"
MEMFD = "f = ctypes.CDLL(None).memfd_create(b'a', 0)"
TMP_FILE = "f = os.open('/tmp/a', os.O_RDWR | os.O_CREAT)"


@pytest.fixture
async def start(place, monkeypatch):
    monkeypatch.setattr("blixard.execution.backends.sandbox.backend.find_hierarchies", tuple)
    async with contextlib.AsyncExitStack() as stack:

        async def start_backend(kind=SandboxBackend, **settings):
            backend = kind(msgspec.structs.replace(settings_of(place), disk_mb=256, **settings))
            await backend.start()
            stack.push_async_callback(backend.stop)
            return backend

        yield start_backend


async def find_error(backend, place, body, memory_mb=64):
    directory = Path(tempfile.mkdtemp(dir=place))
    outcome, _ = await run(backend, function(directory, body, memory_mb=memory_mb))
    return outcome.error and outcome.error.type


@pytest.mark.parametrize("kind", [SandboxBackend, ProcessBackend])
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        pytest.param(RESERVE, None, id="reserved"),
        pytest.param(USE, "MemoryLimit", id="used"),
        pytest.param(f"import subprocess; subprocess.run(['python', '-c', {USE!r}])", None, id="survived"),
        pytest.param(
            f"import multiprocessing; multiprocessing.Pool(1).map(exec, [{USE!r}])",
            "MemoryLimit",
            id="pool",
            marks=pytest.mark.release,
        ),
    ],
)
async def test_only_used_memory_counts(start, place, kind, body, expected):
    assert await find_error(await start(kind, host_cpus=16), place, body) == expected


@pytest.mark.parametrize(
    ("settings", "memory_mb", "is_refused"),
    [
        ({}, None, False),
        ({}, 1024, True),
        ({"memory_mb": 512}, None, True),
        ({"memory_counts": "use"}, 64, False),
        ({"memory_counts": "reservations"}, None, True),
    ],
)
async def test_reservations_on_a_small_host(start, place, settings, memory_mb, is_refused):
    error = await find_error(await start(host_cpus=2, **settings), place, RESERVE, memory_mb)
    assert (error is not None) == is_refused


async def test_default_limit_is_enforced(start, place):
    backend = await start(host_cpus=2)
    outcome, _ = await run(backend, function(place, USE.replace("200", "1200"), memory_mb=None))
    assert outcome.error.type == "MemoryLimit"
    assert "to get a MemoryError" in outcome.error.hint
    assert await find_error(backend, place, "pass", None) is None


@pytest.mark.parametrize("kind", [SandboxBackend, ProcessBackend])
@pytest.mark.parametrize(
    ("body", "memory_mb", "expected"),
    [(FOUR_PROCESSES, 64, "MemoryLimit"), (SHARING, 128, None), (SPAWNING, 128, None)],
    ids=["separate", "forked", "vforked"],
)
async def test_limit_on_the_total(start, place, kind, body, memory_mb, expected):
    assert await find_error(await start(kind), place, body, memory_mb) == expected


async def test_private_files_count(start, place):
    assert await find_error(await start(), place, FILE) == "MemoryLimit"


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        pytest.param(f"{MEMFD}; fill(f, 220)", "MemoryLimit", id="memfd"),
        pytest.param(f"{MEMFD}; fill(f, 90); m = mmap.mmap(f, 0); m.find(b'x')", None, id="mapped-memfd"),
        pytest.param(f"{TMP_FILE}; fill(f, 90); m = mmap.mmap(f, 0); m.find(b'x')", None, id="mapped-file"),
        pytest.param(f"{TMP_FILE}; fill(f, 110); m = mmap.mmap(-1, 110 << 20); m.find(b'x')", "MemoryLimit", id="both"),
    ],
)
async def test_shared_memory_counts_once(start, place, body, expected):
    body = f"{FILL}; {body}; time.sleep({600 if expected else 1})"
    assert await find_error(await start(), place, body, 128) == expected


async def test_a_mapped_file_of_the_host_does_not_count(start, place):
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
        file.writelines([bytes(1 << 20)] * 50)
        file.flush()
        body = f"import mmap, os, time; m = mmap.mmap(os.open({file.name!r}, 0), 0, prot=mmap.PROT_READ); m.find(b'x')"
        body += "; held = b'x' * (50 << 20); time.sleep(1)"
        assert await find_error(await start(ProcessBackend), place, body) is None


async def test_limit_on_each_process(start, place):
    body = "import subprocess; subprocess.run(['python', '-c', " + repr(FOUR_PROCESSES.replace("600", "1")) + "])"
    assert await find_error(await start(limits_total_memory=False), place, body) is None


@pytest.mark.parametrize(("setting", "limit"), [(512, 1256), (128, 872), (32, 32)])
async def test_default_process_limit_grows(start, setting, limit):
    _, output = await run_command(await start(host_cpus=64, processes=setting), "bash", "-c", "ulimit -u")
    assert int(output.stdout) == limit


async def test_cgroup_files_show_the_limit(start):
    backend = await start()
    script = "cd /sys/fs/cgroup; echo 1 >memory.max; cat memory.max memory/memory.limit_in_bytes"
    for memory_mb in (None, 384, 64, None):
        _, output = await run_command(backend, "sh", "-c", script, memory_mb=memory_mb)
        assert output.stdout.split() == [str((memory_mb or 1024) << 20)] * 2
