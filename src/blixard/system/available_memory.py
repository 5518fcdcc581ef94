"""Measures how much memory this process can still use, on Linux."""

from __future__ import annotations

from pathlib import Path

UNLIMITED = 1 << 43
_MB = 1 << 20


def available_mb() -> int:
    """Return the available memory in MB, taking this process's cgroup limits into account."""
    return min(
        _read_host_available(), list_cgroup_headroom(Path("/proc/self/cgroup").read_text(), Path("/sys/fs/cgroup"))
    )


def _read_host_available() -> int:
    for line in Path("/proc/meminfo").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == "MemAvailable":
            return int(value.split()[0]) // 1024
    return 0


_V2 = ("memory.max", "memory.current", "inactive_file")
_V1 = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")


def list_cgroup_headroom(own: str, root: Path) -> int:
    """Return the MB left under the tightest limit of this process's cgroups and their parents, or ``UNLIMITED``.

    ``own`` is the content of /proc/self/cgroup. In a container, its paths may not exist; the root's limits then apply.
    """
    free = UNLIMITED
    for line in own.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            free = min(free, *_list_ancestor_headroom(root, path, _V2))
        elif "memory" in controllers.split(","):
            free = min(free, *_list_ancestor_headroom(root / "memory", path, _V1))
    return free


def _list_ancestor_headroom(root: Path, path: str, names: tuple[str, str, str]) -> list[int]:
    own = root / path.strip("/")
    return [_read_headroom(cgroup, names) for cgroup in (own, *own.parents) if cgroup == root or root in cgroup.parents]


def _read_headroom(cgroup: Path, names: tuple[str, str, str]) -> int:
    try:
        limit, used = ((cgroup / name).read_text().strip() for name in names[:2])
        cached = _read_stat_field(cgroup / "memory.stat", names[2])
    except OSError:
        return UNLIMITED
    return UNLIMITED if limit == "max" else max(0, int(limit) - int(used) + cached) // _MB


def _read_stat_field(path: Path, wanted: str) -> int:
    for line in path.read_text().splitlines():
        name, _, value = line.partition(" ")
        if name == wanted:
            return int(value)
    return 0
