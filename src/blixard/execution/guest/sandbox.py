"""Creates and removes a job's sandbox in the guest: private directories, a cgroup and a waiting runner process."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import stat
from collections.abc import Sequence
from typing import Any

from blixard.domain.artifact import OUTPUT
from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.sandbox.plan import HOME, INSIDE_ID, MAX_FILES, TEMPORARY, WORK
from blixard.execution.backends.zygote.messages import OPEN_TO_JOB
from blixard.execution.guest.protocol import MAX_ENTRIES, TELL
from blixard.execution.guest.root import prepare_root
from blixard.execution.guest.runner import PRIVATE, Bind, become_runner

BASE = "/run/blixard"
GROUPS = "/sys/fs/cgroup"
CONTROLLERS = ("memory", "pids", "cpu")
DEFAULT_DISK_BYTES = 1 << 30
RESERVED_BYTES = 24 << 20
"""Memory reserved for the guest's kernel and agent when a job has no memory limit."""
_MOUNT_FLAGS = kernel.MS_NOSUID | kernel.MS_NODEV


class RoomFailed(Exception):
    """A sandbox could not be created or removed."""


class GuestCgroup:
    """A cgroup in the guest. Processes cannot leave it, so killing it kills a whole job or program."""

    def __init__(self, name: str) -> None:
        self.directory = f"{GROUPS}/{name}"
        os.mkdir(self.directory, 0o755)

    def write(self, name: str, value: str) -> None:
        with open(f"{self.directory}/{name}", "w", encoding="ascii") as file:
            file.write(value)

    def read(self, name: str) -> str:
        with open(f"{self.directory}/{name}", encoding="ascii") as file:
            return file.read()

    def add_process(self, child: int) -> None:
        """Add a child process. The child also joins by itself, but this ensures that an early kill reaches it."""
        with contextlib.suppress(ProcessLookupError):  # The process has already exited.
            self.write("cgroup.procs", str(child))

    def is_empty(self) -> bool:
        return "populated 0" in self.read("cgroup.events")

    def kill(self) -> None:
        self.write("cgroup.kill", "1")

    def was_oom_killed(self) -> bool:
        """Return whether the OOM killer has killed a process in this cgroup."""
        fields = self.read("memory.events").split()
        return fields[fields.index("oom_kill") + 1] != "0"

    def remove(self) -> None:
        """Remove the cgroup and its descendants. It must have no processes."""
        for parent, names, _ in os.walk(self.directory, topdown=False):
            for name in names:
                os.rmdir(os.path.join(parent, name))
        os.rmdir(self.directory)


class GuestSandbox:
    """The sandbox of one job. Call ``spawn`` once, and ``clear`` at the end.

    The runner process inherits only loaded modules from the agent.
    """

    as_root = False
    """Whether the runner stays root, and uses the guest's directories instead of private ones."""

    def __init__(self, number: int) -> None:
        self.directory = f"{BASE}/{number}"
        self.pid = 0
        self.status: int | None = None
        self.descriptors: dict[str, int] = {}
        self.channel: socket.socket | None = None
        self._created: list[str] = []
        self._limits_lifted = False
        self._work = f"{self.directory}/work"
        """The job's working directory."""
        os.makedirs(self.directory, exist_ok=True)
        kernel.mount("job", self.directory, "tmpfs", _MOUNT_FLAGS, _tmpfs_options(DEFAULT_DISK_BYTES, MAX_FILES))
        for name in PRIVATE:
            os.mkdir(f"{self.directory}/{name}", 0o700)
            os.chown(f"{self.directory}/{name}", INSIDE_ID, INSIDE_ID)
        os.mkdir(f"{self.directory}/work/{OUTPUT}", 0o700)
        os.chown(f"{self.directory}/work/{OUTPUT}", INSIDE_ID, INSIDE_ID)
        os.mkdir(f"{self.directory}/code", 0o755)
        os.mkdir(f"{self.directory}/binds", 0o700)  # The job owns these files, but may use only their mounts.
        self.group = GuestCgroup(f"job-{number}")
        self.group.write("memory.max", str(_guest_memory() - RESERVED_BYTES))
        self.group.write("memory.oom.group", "1")

    def spawn(self, binds: Sequence[Bind] = ()) -> None:
        """Fork the runner, which waits to be launched.

        Call ``create_mount_points(binds)`` first. Raises ``OSError``.
        """
        stdin, parent_stdin = os.pipe2(os.O_CLOEXEC)
        parent_stdout, stdout = os.pipe2(os.O_CLOEXEC)
        parent_stderr, stderr = os.pipe2(os.O_CLOEXEC)
        self.channel, channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for stream in (stdin, stdout, stderr):
            os.fchmod(stream, OPEN_TO_JOB)
        child_ends = (stdin, stdout, stderr, channel.detach())
        self.pid = os.fork()
        if self.pid == 0:
            become_runner(self.directory, self.group.directory, child_ends, binds, as_root=self.as_root)
        self.group.add_process(self.pid)
        for descriptor in child_ends:
            os.close(descriptor)
        self.descriptors = {"stdin": parent_stdin, "stdout": parent_stdout, "stderr": parent_stderr}
        for descriptor in self.descriptors.values():
            os.set_blocking(descriptor, False)

    def lift_limits(self) -> None:
        """Lift the tmpfs limits to receive the job's files, for which the host sized the guest. Raises ``OSError``."""
        if not self._limits_lifted:
            self._resize(_guest_memory(), MAX_FILES + MAX_ENTRIES)
            self._limits_lifted = True

    def limit(self, limits: dict[str, Any]) -> None:  # Values are decoded JSON.
        """Apply the job's resource limits. Raises ``OSError``."""
        if limits["memory"] is not None:
            self.group.write("memory.max", str(int(limits["memory"])))
        self.group.write("pids.max", str(int(limits["processes"] or 1)))
        for name, value in limits["group"].items():
            self.group.write(name, value)
        disk = int(limits["disk"] or 0)
        if self._limits_lifted or disk != DEFAULT_DISK_BYTES:
            found = os.statvfs(self.directory)  # input files do not count toward the job's limit
            used = (found.f_blocks - found.f_bfree) * found.f_frsize
            self._resize(disk + used, MAX_FILES + found.f_files - found.f_ffree)
        count = int(limits["open_files"] or 1)
        resource.prlimit(self.pid, resource.RLIMIT_NOFILE, (count, count))

    def _resize(self, size: int, files: int) -> None:
        kernel.mount(None, self.directory, None, kernel.MS_REMOUNT | _MOUNT_FLAGS, _tmpfs_options(size, files))

    def set_status(self, status: int) -> None:
        self.status = status

    def signal(self, number: int) -> None:
        """Signal the main process's group, if it still exists."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)

    def close(self) -> None:
        for descriptor in self.descriptors.values():
            os.close(descriptor)
        self.descriptors.clear()
        if self.channel is not None:
            self.channel.close()
            self.channel = None

    def clear(self) -> None:
        """Remove the sandbox. All of its processes must have exited. Raises ``OSError``."""
        self.group.remove()
        kernel.unmount(self.directory)
        os.rmdir(self.directory)
        for path in reversed(self._created):
            with contextlib.suppress(OSError):  # The directory may contain another job's mount point.
                os.rmdir(path) if os.path.isdir(path) else os.unlink(path)

    def keep_mount_points(self) -> None:
        """Leave the mount points in place after ``clear``, since removing one would unmount it for a daemon."""
        self._created.clear()

    def create_mount_points(self, binds: Sequence[Bind]) -> None:
        """Create a mount point for each bind, as seen from the runner. Raises ``OSError``."""
        for bind in binds:
            inside = self._to_agent_path(bind.path)
            if bind.path == WORK:  # later mount points under WORK must be created in this bind's source
                self._work = bind.source
                if not os.path.lexists(f"{self._work}/{OUTPUT}"):
                    self._make_directories(f"{self._work}/{OUTPUT}")
            if not self.as_root:
                _allow_entering_parents(inside)
            if os.path.lexists(inside) or not os.path.lexists(bind.source):
                continue
            self._make_directories(os.path.dirname(inside))
            if os.path.isdir(bind.source):
                os.mkdir(inside, 0o755)
            else:
                os.close(os.open(inside, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
            self._created.append(inside)

    def _to_agent_path(self, path: str) -> str:
        """Translate a path in the job's mount namespace to the agent's."""
        own = ((self._work, WORK), (f"{self.directory}/home", HOME), (f"{self.directory}/tmp", TEMPORARY))  # noqa: S108 -- the job's own
        for directory, mount_point in () if self.as_root else own:
            if path == mount_point or path.startswith(mount_point + "/"):
                return directory + path[len(mount_point) :]
        return path

    def _make_directories(self, path: str) -> None:
        missing = []
        while not os.path.isdir(path):
            missing.append(path)
            path = os.path.dirname(path)
        for directory in reversed(missing):
            os.mkdir(directory, 0o755)
            self._created.append(directory)
            if directory.startswith(tuple(f"{self.directory}/{name}/" for name in PRIVATE)):
                os.chown(directory, INSIDE_ID, INSIDE_ID)


def _allow_entering_parents(path: str) -> None:
    """Let the job pass through the image's directories above a mount point, such as /root. Raises ``OSError``."""
    while not path.startswith(f"{BASE}/") and (path := os.path.dirname(path)) not in ("/", ""):
        if os.path.isdir(path) and not (mode := os.stat(path).st_mode) & stat.S_IXOTH:
            os.chmod(path, mode | stat.S_IXOTH)


def open_report_pipe(code: str) -> int:
    """Create the FIFO that a command sees at ``TELL``, and return the agent's descriptor. Raises ``OSError``."""
    path = f"{code}/{os.path.basename(TELL)}"
    os.mkfifo(path)
    os.chmod(path, 0o622)  # noqa: S103 -- the job is not root
    return os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)


def prepare_guest() -> None:
    """Set up what all sandboxes share: mount points, cgroup controllers and the job user."""
    prepare_root()
    with open(f"{GROUPS}/cgroup.subtree_control", "w", encoding="ascii") as file:
        file.write(" ".join(f"+{name}" for name in CONTROLLERS))


def _tmpfs_options(size: int, files: int) -> str:
    return f"size={size},nr_inodes={files},mode=0755"


def _guest_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
