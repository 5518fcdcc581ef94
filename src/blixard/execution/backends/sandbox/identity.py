"""The identity of sandboxed jobs: an unprivileged host user that appears to own the granted files."""

from __future__ import annotations

import errno
import fcntl
import os

from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.sandbox.plan import INSIDE_ID, UNPRIVILEGED_ID

LOWEST_DESCRIPTOR = 100
HIGHEST_ID = 4_294_967_294


def build_swapped_id_map(first: int, second: int) -> str:
    """Return a user namespace ID map that swaps two IDs and leaves all others unchanged."""
    if first == second:
        return f"0 0 {HIGHEST_ID + 1}\n"
    low, high = sorted((first, second))
    rows = [(0, 0, low), (low, high, 1), (low + 1, low + 1, high - low - 1), (high, low, 1)]
    rows.append((high + 1, high + 1, HIGHEST_ID - high))
    return "".join(f"{inside} {outside} {count}\n" for inside, outside, count in rows if count > 0)


class OwnerMaps:
    """User namespaces for ID-mapped mounts, which make an owner's files appear to belong to the job. Requires root.

    Up to ``MAX_MAPS`` namespaces stay open for the life of the process, and forked children inherit them.
    """

    MAX_MAPS = 16

    def __init__(self, job_uid: int, job_gid: int) -> None:
        self._job = (job_uid, job_gid)
        self._descriptors: dict[tuple[int, int], int] = {}

    def descriptor(self, owner: tuple[int, int]) -> int:
        """Return the namespace that maps ``owner`` to the job's user. Raises ``OSError`` if that is unsupported."""
        if owner not in self._descriptors:
            self._drop_oldest()
            self._descriptors[owner] = self._create(owner)
        return self._descriptors[owner]

    @property
    def descriptors(self) -> set[int]:
        return set(self._descriptors.values())

    def close(self) -> None:
        for descriptor in self._descriptors.values():
            os.close(descriptor)
        self._descriptors.clear()

    def _drop_oldest(self) -> None:
        if len(self._descriptors) >= self.MAX_MAPS:
            os.close(self._descriptors.pop(next(iter(self._descriptors))))

    def _create(self, owner: tuple[int, int]) -> int:
        users, groups = map(build_swapped_id_map, owner, self._job)
        return _create_user_namespace(users, groups)


def _create_user_namespace(users: str, groups: str) -> int:
    """Return a file descriptor for a new, empty user namespace with these ID maps. Raises ``OSError``."""
    ready, release = os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        _hold_new_namespace(ready, release)
    for descriptor in (ready[1], release[0]):
        os.close(descriptor)
    try:
        # Use the child's PID as seen in this /proc. The PID returned by fork() may belong to a sandbox's PID namespace.
        process = os.read(ready[0], 20).decode()
        if not process:
            raise PermissionError(errno.EPERM, "user namespaces are not allowed on this host")
        for name, table in (("uid_map", users), ("gid_map", groups)):
            write_file(f"/proc/{process}/{name}", table)
        return open_high_fd(f"/proc/{process}/ns/user")
    finally:
        os.close(release[1])
        os.close(ready[0])
        os.waitpid(child, 0)


def gain_capabilities() -> OSError | None:
    """Acquire the capabilities that sandboxes need if this process is root but lacks them, as in a container.

    The process, which must be single-threaded, moves to a new user namespace with the same users and groups. If the
    host forbids that, the error is returned, and creating a sandbox later may fail.
    """
    if os.geteuid() != 0 or all(map(kernel.has_capability, (kernel.CAP_SYS_ADMIN, kernel.CAP_NET_ADMIN))):
        return None
    try:
        namespace = _create_user_namespace(_identity_map("uid_map"), _identity_map("gid_map"))
        try:
            kernel.enter_namespace(namespace, kernel.CLONE_NEWUSER)
        finally:
            os.close(namespace)
    except OSError as error:
        return error
    return None


def _identity_map(name: str) -> str:
    """Return the identity map of all IDs in this process's user namespace."""
    with open(f"/proc/self/{name}", encoding="ascii") as table:
        rows = [line.split() for line in table]
    return "".join(f"{inside} {inside} {count}\n" for inside, _outside, count in rows)


def open_high_fd(path: str, mode: int = os.O_RDONLY) -> int:
    """Open a file at a high file descriptor number, because the low numbers are reserved for jobs."""
    descriptor = os.open(path, mode | os.O_CLOEXEC)
    try:
        return fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, LOWEST_DESCRIPTOR)
    finally:
        os.close(descriptor)


def create_owner_maps() -> OwnerMaps | None:
    """Return the ID maps for a root worker's jobs, starting with root's own. None if unneeded or unsupported."""
    if os.geteuid() != 0 or not kernel.has_capability(kernel.CAP_SYS_ADMIN):
        return None
    maps = OwnerMaps(UNPRIVILEGED_ID, UNPRIVILEGED_ID)
    try:
        maps.descriptor((0, 0))
    except OSError:
        return None  # Unsupported here, so fall back to ordinary file permissions.
    return maps


def _hold_new_namespace(ready: tuple[int, int], release: tuple[int, int]) -> None:
    try:
        os.close(release[1])
        process = os.readlink("/proc/self")
        try:
            kernel.unshare(kernel.CLONE_NEWUSER)
        except PermissionError:
            # The kernel refuses this while another mount covers the process's root. That mount is the root of the
            # sandbox being built, which is also the working directory.
            os.chroot(".")
            kernel.unshare(kernel.CLONE_NEWUSER)
        os.write(ready[1], process.encode())
        os.read(release[0], 1)
    finally:
        os._exit(0)


def write_file(path: str, text: str) -> None:
    """Write a file with a single system call, as files in /proc require."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)


def read_number(path: str, label: bytes) -> int | None:
    """Return the number on the line that starts with ``label`` in a small kernel file, or None if none does.

    This runs for every job, and a file object would take several times as long.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        _, found, rest = (b"\n" + os.read(descriptor, 4096)).partition(b"\n" + label)
    finally:
        os.close(descriptor)
    return int(rest.split()[0]) if found else None


def enter_user_namespace(inside_uid: int, inside_gid: int) -> None:
    """Enter a new user namespace that maps only this process's user and group."""
    uid, gid = os.geteuid(), os.getegid()
    kernel.unshare(kernel.CLONE_NEWUSER)
    map_ids((inside_uid, inside_gid), (uid, gid))


def map_ids(inside: tuple[int, int], outside: tuple[int, int]) -> None:
    """Write the ID maps of this process's new user namespace. Both arguments are (UID, GID) pairs."""
    write_file("/proc/self/setgroups", "deny")
    write_file("/proc/self/uid_map", f"{inside[0]} {outside[0]} 1\n")
    write_file("/proc/self/gid_map", f"{inside[1]} {outside[1]} 1\n")


def change_user(uid: int, gid: int) -> None:
    """Permanently switch a root process to this user, dropping its capabilities."""
    os.setgroups([])
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)


def switch_identity(uid: int, gid: int, inside: int = INSIDE_ID) -> None:
    """Permanently switch to this user, and enter a new user namespace as the user and group ``inside``.

    The process stays dumpable so that it owns its /proc files, which it needs in order to write the ID maps.
    """
    if os.geteuid() != uid or os.getegid() != gid:
        change_user(uid, gid)
    kernel.prctl(kernel.PR_SET_DUMPABLE, 1)
    enter_user_namespace(inside, inside)
