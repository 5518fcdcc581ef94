"""A job's room in a mount namespace of this host: its file system is real, its cgroup a plain directory.

Needs root, or user namespaces.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast
from unittest import mock

import pytest

from blixard.execution.guest import sandbox as rooms
from blixard.execution.guest.agent import Agent
from blixard.execution.guest.jobs import GuestJob
from blixard.execution.guest.protocol import DataStream, EntryKind, FileEntry, FrameKind
from blixard.execution.guest.sandbox import GuestSandbox

MIB = 1024 * 1024
DISK, FILES = 2 * MIB, 100
NAMESPACE = ["unshare", "-m"] if os.geteuid() == 0 else ["unshare", "-m", "-U", "-r"]


@pytest.mark.integration
@pytest.mark.parametrize(("count", "size"), [(3, MIB), (150, 10)])
@pytest.mark.sandboxed
def test_files_that_a_job_is_given_take_nothing_of_what_it_may_write(tmp_path: Path, count: int, size: int) -> None:
    run_here("place", str(tmp_path), str(count), str(size))


@pytest.mark.sandboxed
def test_a_kill_reaches_a_job_that_has_not_moved_in_yet(tmp_path: Path) -> None:
    run_here("spawn", str(tmp_path))


def run_here(name: str, *words: str) -> None:
    """Call a function of this module in a mount namespace of its own."""
    command = [*NAMESPACE, sys.executable, "-m", __name__, name, *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


@contextmanager
def make_room(directory: Path) -> Iterator[GuestSandbox]:
    (directory / "groups").mkdir()
    patched = mock.patch.multiple(
        rooms,
        BASE=str(directory / "rooms"),
        GROUPS=str(directory / "groups"),
        DEFAULT_DISK_BYTES=DISK,
        MAX_FILES=FILES,
    )
    with mock.patch("os.chown"), mock.patch("resource.prlimit"), patched:
        yield GuestSandbox(1)


def spawn(directory: Path) -> None:
    """Start a job's process that does not get to run: its group has it nevertheless."""
    with make_room(directory) as room, mock.patch("os.fork", return_value=4242):
        room.spawn()
        assert room.group.read("cgroup.procs") == "4242"


def place(directory: Path, count: str, size: str) -> None:
    """Give so many files of this size to a job, and see what is left for its own."""
    with make_room(directory) as room:
        agent = cast("Agent", mock.Mock(acquire_sandbox=lambda **_: room))
        job = GuestJob(agent, 1, {"kind": "job", "entry": "command"})
        for number in range(int(count)):
            data = FileEntry(EntryKind.FILE, f"work/{number}", 0o644, int(size)).encode() + bytes(int(size))
            for start in range(0, len(data), 32 * 1024):
                job.handle_frame(FrameKind.DATA, bytes([DataStream.FILES]) + data[start : start + 32 * 1024])
        assert job._error is None, job._error
        room.limit({"memory": None, "processes": 1, "group": {}, "disk": DISK, "open_files": 1024})
    left = os.statvfs(room.directory)
    assert (left.f_bavail * left.f_frsize, left.f_favail) == (DISK, FILES)


if __name__ == "__main__":
    calls: dict[str, Callable[..., None]] = {"place": place, "spawn": spawn}
    calls[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
