"""Limit a sandbox's total memory, process count and CPU time with cgroups, where the host allows it.

Each slot has one cgroup per hierarchy, which its jobs reuse, because creating and removing one per job would cost more
than the sandbox itself. Support is detected by creating a cgroup, not from version numbers.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import math
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from blixard.domain.rules.limits import MIB
from blixard.errors import NotSupportedHere
from blixard.execution.backends.processors import CpuLimit
from blixard.execution.backends.sandbox.identity import read_number, write_file
from blixard.system.processes import count_cpus

UNLIMITED_V1 = 1 << 60
ENABLE_SECONDS = 2.0
REMOVE_SECONDS = 5.0
"""How long to wait for the last process to exit when removing a cgroup."""
CONTROLLERS = ("memory", "pids", "cpu")
OWN_GROUP = "blixard"
"""Child cgroup to which a delegated cgroup's processes are moved, so that its children can have limits."""
_DELEGATED = ("user.delegate", "trusted.delegate")
"""Xattrs with which systemd marks a delegated cgroup. The first needs systemd 251; only root can read the second."""
_UNITS = {".service", ".scope", ".slice"}


class Hierarchy(msgspec.Struct, frozen=True):
    """A directory in which cgroups can be created. In cgroup v2, one cgroup has all ``controllers``."""

    directory: Path
    controllers: tuple[str, ...]
    version: int


class Cgroup:
    """The cgroups of one slot.

    Call ``limit`` before each job, ``was_oom_killed`` after it, and ``remove`` when done.
    """

    def __init__(self, name: str, hierarchies: tuple[Hierarchy, ...]) -> None:
        self._directories = {hierarchy: hierarchy.directory / name for hierarchy in hierarchies}
        self.directories = tuple(map(str, self._directories.values()))
        self._kills = 0
        self._limits: tuple[int, int, CpuLimit] | None = None

    def create(self) -> None:
        """Create the cgroups. On failure, remove any that were created and raise ``OSError``."""
        try:
            for cgroup in self._directories.values():
                cgroup.mkdir(exist_ok=True)
        except OSError:
            self.remove()
            raise

    def set_limits(self, *, memory: int, processes: int, processors: CpuLimit) -> None:
        """Set the limits for the next job. Raises ``OSError``."""
        wanted = memory, processes, processors
        if wanted != self._limits:
            self._limits = None
            self._write_limits(*wanted)
            self._limits = wanted
        self.reset_oom_count()

    def reset_oom_count(self) -> None:
        """Reset the baseline for ``was_oom_killed``."""
        self._kills = self._count_kills()

    def _write_limits(self, memory: int, processes: int, processors: CpuLimit) -> None:
        for hierarchy, cgroup in self._directories.items():
            settings = _settings_v1 if hierarchy.version == 1 else _settings_v2
            for name, value, is_needed in settings(hierarchy.controllers, memory, processes, processors):
                with contextlib.nullcontext() if is_needed else contextlib.suppress(OSError):
                    write_file(str(cgroup / name), value)

    def was_oom_killed(self) -> bool:
        """Return whether a process in the cgroup was OOM-killed since the last ``limit`` or ``reset_oom_count``."""
        return self._count_kills() > self._kills

    def has_reached_limit(self) -> bool:
        """Return whether the cgroup has reached its own memory limit.

        If it has not, an OOM kill means that the whole host or container ran out of memory.
        """
        for hierarchy, cgroup in self._directories.items():
            if "memory" in hierarchy.controllers and self._limits is not None:
                if hierarchy.version == 1:
                    return (
                        int((cgroup / "memory.max_usage_in_bytes").read_text(encoding="ascii")) > self._limits[0] - MIB
                    )
                return "\noom 0\n" not in (cgroup / "memory.events").read_text(encoding="ascii")
        return True

    def processes(self) -> list[str]:
        return (next(iter(self._directories.values())) / "cgroup.procs").read_text(encoding="ascii").split()

    def count_threads(self) -> int:
        """Return the number of threads in all processes, or 0 without the pids controller."""
        for hierarchy, cgroup in self._directories.items():
            if "pids" in hierarchy.controllers:
                return sum(_read_limit(cgroup, "pids.current"))
        return 0

    def cpu_seconds(self) -> float:
        """Return the CPU time of the cgroup's running processes and their reaped children."""
        ticks = 0
        for field in self.processes():
            with contextlib.suppress(OSError):  # the process has exited
                fields = Path("/proc", field, "stat").read_bytes().rpartition(b")")[2].split()
                ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def remove(self) -> None:
        """Kill all processes in the cgroups and remove them. Raises ``OSError`` if a process does not exit."""
        for cgroup in self._directories.values():
            _remove(cgroup)

    def _count_kills(self) -> int:
        for hierarchy, cgroup in self._directories.items():
            if "memory" in hierarchy.controllers:
                name = "memory.oom_control" if hierarchy.version == 1 else "memory.events"
                return read_number(f"{cgroup}/{name}", b"oom_kill ") or 0
        return 0


Setting = tuple[str, str, bool]


def new_group_name() -> str:
    """Return a unique cgroup name. It contains this process's PID and PID namespace, for ``remove_stale``."""
    return f"blixard-{os.getpid()}-{_pid_namespace()}-{os.urandom(4).hex()}"  # ``secrets`` is slower to import


def _pid_namespace() -> str:
    try:
        return f"ns{os.stat('/proc/self/ns/pid').st_ino}"
    except FileNotFoundError:  # as in a new chroot
        hint = "run this as root: mount -t proc proc /proc"
        raise NotSupportedHere("jobs need /proc, which is not mounted", hint=hint) from None


def remove_stale(hierarchies: tuple[Hierarchy, ...]) -> None:
    """Remove the cgroups of killed workers. The kernel refuses to remove cgroups that are in use."""
    for hierarchy in hierarchies:
        for cgroup in hierarchy.directory.glob("blixard-*-*"):
            _, owner, namespace, *_ = cgroup.name.split("-")
            if namespace.startswith("ns") and namespace != _pid_namespace():  # another container's worker
                continue
            if owner.isdigit() and not Path("/proc", owner).exists():
                with contextlib.suppress(OSError):
                    cgroup.rmdir()


def _settings_v1(controllers: tuple[str, ...], memory: int, processes: int, processors: CpuLimit) -> Iterator[Setting]:
    if "memory" in controllers:
        # The memory+swap limit can never be below the memory limit, so raise it first.
        yield "memory.memsw.limit_in_bytes", str(UNLIMITED_V1), False
        yield "memory.limit_in_bytes", str(memory), True
        yield "memory.memsw.limit_in_bytes", str(memory), False
    if "pids" in controllers:
        yield "pids.max", str(processes), True
    if "cpu" in controllers:
        yield from ((name, value, True) for name, value in processors.settings(1).items())


def _settings_v2(controllers: tuple[str, ...], memory: int, processes: int, processors: CpuLimit) -> Iterator[Setting]:
    if "memory" in controllers:
        yield "memory.max", str(memory), True
        yield "memory.swap.max", "0", False
    if "pids" in controllers:
        yield "pids.max", str(processes), True
    if "cpu" in controllers:
        yield from ((name, value, True) for name, value in processors.settings(2).items())


def _remove(cgroup: Path) -> None:
    end = time.monotonic() + REMOVE_SECONDS
    while cgroup.is_dir():
        for field in (cgroup / "cgroup.procs").read_text(encoding="ascii").split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(field), signal.SIGKILL)
        try:
            cgroup.rmdir()
        except FileNotFoundError:
            return
        except OSError:
            if time.monotonic() > end:
                raise
            os.sched_yield()


@functools.cache
def find_hierarchies(proc: Path = Path("/proc/self")) -> tuple[Hierarchy, ...]:
    """Return the hierarchies in which this process can create, limit and populate cgroups. The result is cached."""
    found: list[Hierarchy] = []
    for candidate in _iter_candidate_cgroups(proc):
        taken = {controller for hierarchy in found for controller in hierarchy.controllers}
        wanted = tuple(c for c in candidate.controllers if c in CONTROLLERS and c not in taken)
        usable = Hierarchy(candidate.directory, wanted, candidate.version)
        if wanted and _is_usable(usable):
            found.append(usable)
    return tuple(found)


@functools.cache
def find_capacity(proc: Path = Path("/proc/self")) -> tuple[float, int]:
    """Return the CPUs and bytes of memory that the host, the affinity mask and all enclosing cgroups allow."""
    cpus, memory = float(count_cpus()), os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with contextlib.suppress(FileNotFoundError):  # a kernel without cgroups
        for _, mount, own in _iter_own_cgroups(proc):
            # Without a cgroup namespace, a container's own cgroup is the mount itself, and ``own`` does not exist.
            for group in (path for path in (own, *own.parents) if path.is_relative_to(mount)):
                quota = _read_limit(group, "cpu.max") or _read_limit(group, "cpu.cfs_quota_us", "cpu.cfs_period_us")
                cpus = min(cpus, quota[0] / quota[1] if quota else math.inf)
                memory = min([memory, *_read_limit(group, "memory.max"), *_read_limit(group, "memory.limit_in_bytes")])
    return cpus, memory


def _read_limit(cgroup: Path, *names: str) -> list[int]:
    """Return the numbers in these files, or an empty list if the limit is missing or unlimited."""
    try:
        fields = [field for name in names for field in _read_fields(cgroup / name)]
    except OSError:
        return []
    return list(map(int, fields)) if all(map(str.isdigit, fields)) else []


def _iter_own_cgroups(proc: Path) -> Iterator[tuple[tuple[str, ...], Path, Path]]:
    """Yield the controllers (none in v2), mount point and directory of each of this process's cgroups."""
    mounts = _cgroup_mounts(proc)
    for line in (proc / "cgroup").read_text(encoding="ascii").splitlines():
        _, names, path = line.split(":", 2)
        controllers = tuple(names.split(",")) if names else ()
        if mount := mounts.get(frozenset(controllers)):
            yield controllers, mount, mount / path.lstrip("/")


def _iter_candidate_cgroups(proc: Path) -> Iterator[Hierarchy]:
    """Yield this process's cgroup and, in v2, its ancestors up to the delegated one. Higher ones are systemd's."""
    for controllers, mount, own in _iter_own_cgroups(proc):
        if controllers:
            yield Hierarchy(own, controllers, 1)
            continue
        delegated = _find_delegated(own)
        if delegated is not None:
            with contextlib.suppress(OSError):
                _enable_controllers(delegated)
        for directory in (own, *own.parents):
            with contextlib.suppress(OSError):
                yield Hierarchy(directory, _read_fields(directory / "cgroup.subtree_control"), 2)
            if directory in {mount, delegated}:
                break


def _find_delegated(own: Path) -> Path | None:
    """Return the cgroup that systemd delegated to this service: this process's own cgroup or its parent."""
    cgroups = (own,) if own.suffix in _UNITS else (own, own.parent)
    return next((cgroup for cgroup in cgroups if _is_delegated(cgroup)), None)


def _is_delegated(cgroup: Path) -> bool:
    for mark in _DELEGATED:
        with contextlib.suppress(OSError):
            return os.getxattr(cgroup, mark) == b"1"
    # Older systemd versions set only the root-readable attribute, but make the service's user the cgroup's owner.
    with contextlib.suppress(OSError):
        return cgroup.stat().st_uid == os.geteuid() != cgroup.parent.stat().st_uid
    return False


def _enable_controllers(cgroup: Path) -> None:
    """Enable the controllers for the children of ``cgroup``. Raises ``OSError``.

    The kernel requires ``cgroup`` itself to have no processes, so they are moved to a child cgroup.
    """
    end = time.monotonic() + ENABLE_SECONDS
    wanted = [name for name in _read_fields(cgroup / "cgroup.controllers") if name in CONTROLLERS]
    while not set(wanted) <= set(_read_fields(cgroup / "cgroup.subtree_control")):
        (cgroup / OWN_GROUP).mkdir(exist_ok=True)
        for process in _read_fields(cgroup / "cgroup.procs"):
            with contextlib.suppress(ProcessLookupError):
                write_file(str(cgroup / OWN_GROUP / "cgroup.procs"), process)
        try:
            write_file(str(cgroup / "cgroup.subtree_control"), " ".join(f"+{name}" for name in wanted))
        except OSError as error:  # EBUSY if a process has started there in the meantime
            if error.errno != errno.EBUSY or time.monotonic() > end:
                raise


def _read_fields(path: Path) -> tuple[str, ...]:
    return tuple(path.read_text(encoding="ascii").split())


def _cgroup_mounts(proc: Path) -> dict[frozenset[str], Path]:
    """Map each set of controllers to its mount point. The empty set represents cgroup v2."""
    mounts: dict[frozenset[str], Path] = {}
    for line in (proc / "mountinfo").read_text(encoding="utf-8").splitlines():
        fields, _, rest = line.partition(" - ")
        kind, _, options = rest.split(" ", 2)
        if kind == "cgroup2":
            mounts[frozenset()] = Path(fields.split()[4])
        elif kind == "cgroup":
            names = {field for field in options.split(",") if field in CONTROLLERS or field == "cpuacct"}
            mounts[frozenset(names)] = Path(fields.split()[4])
    return mounts


def _is_usable(hierarchy: Hierarchy) -> bool:
    """Return whether a cgroup can be created, limited, joined by a child process and removed."""
    group = Cgroup(f"{new_group_name()}-try", (hierarchy,))
    try:
        group.create()
        try:
            group.set_limits(memory=64 * MIB, processes=16, processors=CpuLimit(1.0))
            return _can_join(group)
        finally:
            group.remove()
    except OSError:
        return False


def _can_join(group: Cgroup) -> bool:
    read, write = os.pipe()
    child = os.posix_spawnp(
        "cat",
        ["cat"],
        {"PATH": os.defpath},
        file_actions=[(os.POSIX_SPAWN_DUP2, read, 0), (os.POSIX_SPAWN_CLOSE, write)],
    )
    try:
        for directory in group.directories:
            write_file(f"{directory}/cgroup.procs", str(child))
    except OSError:
        return False
    else:
        return True
    finally:
        os.close(read)
        os.close(write)
        os.waitpid(child, 0)
