"""The namespaces of a sandbox supervisor, which enters new ones for each job, builds the sandbox, and returns."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import signal

from blixard.errors import NotSupportedHere
from blixard.execution.backends import linux
from blixard.execution.backends.sandbox import init_program, kernel
from blixard.execution.backends.sandbox.identity import LOWEST_DESCRIPTOR, change_user, map_ids
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID
from blixard.execution.backends.sandbox.process_ids import choose_next_pid
from blixard.execution.backends.sandbox.seccomp import host_architecture
from blixard.system.descriptors import O_PATH

_KINDS = {
    "mnt": kernel.CLONE_NEWNS,
    "ipc": kernel.CLONE_NEWIPC,
    "uts": kernel.CLONE_NEWUTS,
    "pid": kernel.CLONE_NEWPID,
    "net": kernel.CLONE_NEWNET,
}
_OWN_NAMESPACES = kernel.CLONE_NEWNS | kernel.CLONE_NEWIPC | kernel.CLONE_NEWUTS
_MFD_EXEC = 0x10  # linux/memfd.h
_DIRECTORY = O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


def find_needed_namespaces() -> int | None:
    """Return the clone flags that let a child leave its namespaces and re-enter them, or None if none would."""
    if all(map(kernel.has_capability, (kernel.CAP_SYS_ADMIN, kernel.CAP_SYS_CHROOT))) and _can_reenter():
        return 0
    return None if os.geteuid() == 0 else kernel.CLONE_NEWUSER | kernel.CLONE_NEWPID


def _can_reenter() -> bool:
    """Return whether this process may re-enter its own namespaces. It may not if it has changed user namespace."""
    own = os.open("/proc/self/ns/uts", os.O_RDONLY | os.O_CLOEXEC)
    try:
        kernel.enter_namespace(own, kernel.CLONE_NEWUTS)
    except PermissionError:
        return False
    finally:
        os.close(own)
    return True


def make_namespaces(*, network: bool) -> None:
    """Move this process into new namespaces. With ``network``, it keeps its network namespace."""
    kernel.unshare(_OWN_NAMESPACES | (0 if network else kernel.CLONE_NEWNET))


def enter_own_namespaces(ids: tuple[int, int], *, network: bool) -> None:
    """Create the remaining namespaces that this process will return to. Raises ``OSError``.

    The process must have been forked with the flags from ``find_needed_namespaces``.
    """
    map_ids(ids, ids)
    make_namespaces(network=network)


@functools.cache
def open_program() -> int | None:
    """Return a memfd that holds the sandbox's init program, or None if the host cannot run it.

    The result is cached. Call this before forking, so that children need not test the program again.
    """
    for flags in (_MFD_EXEC, 0):  # kernels before 6.3 reject MFD_EXEC
        with contextlib.suppress(OSError, NotSupportedHere):
            low = linux.memfd_create("init", linux.MFD_CLOEXEC | flags)
            program = fcntl.fcntl(low, fcntl.F_DUPFD_CLOEXEC, LOWEST_DESCRIPTOR)
            os.close(low)
            os.write(program, init_program.build_program(host_architecture()))
            with open(os.devnull, "rb") as nothing:
                if os.waitpid(_start(program, nothing.fileno()), 0)[1] == 0:
                    return program
    return None


def _start(program: int, life: int) -> int:
    actions = [(os.POSIX_SPAWN_DUP2, life, number) for number in range(3)]
    return os.posix_spawn(f"/proc/self/fd/{program}", ["init"], {}, file_actions=actions)


class OwnNamespaces:
    """The current namespaces, which this process re-enters for each job. Jobs get no file descriptor for them.

    With ``network``, jobs share this process's network. ``life`` is the read end of a pipe: each sandbox's init exits
    when the write end is closed. By default this process holds the only write end.
    """

    def __init__(self, *, network: bool, life: int | None = None) -> None:
        self._network = network
        self._namespaces = [
            (os.open(f"/proc/self/ns/{name}", os.O_RDONLY | os.O_CLOEXEC), kind)
            for name, kind in _KINDS.items()
            if not (network and name == "net")
        ]
        self._root = os.open("/", _DIRECTORY)
        self._directory = os.open(".", _DIRECTORY)
        self._program = open_program()
        self._life, self.lifeline = os.pipe2(os.O_CLOEXEC)
        if life is not None:
            os.dup2(life, self._life, inheritable=False)

    def leave(self, *, distinct_pids: bool = False) -> int:
        """Enter new namespaces and return the PID of their init, whose exit kills the rest. Raises ``OSError``.

        With ``distinct_pids``, PIDs differ from those in other sandboxes. Only jobs that can share files need that.
        """
        kernel.unshare(kernel.CLONE_NEWPID)
        make_namespaces(network=self._network)
        init = self._fork_init() if self._program is None else _start(self._program, self._life)
        if distinct_pids:
            choose_next_pid(init)
        return init

    def _fork_init(self) -> int:
        """Fork an init process. This is the slower fallback for hosts on which ``open_program`` returns None."""
        pid = os.fork()
        if pid == 0:
            try:
                signal.signal(signal.SIGCHLD, signal.SIG_IGN)
                os.dup2(self._life, 0)
                kernel.close_all_except({0})
                if os.geteuid() == 0:
                    change_user(UNPRIVILEGED_ID, UNPRIVILEGED_ID)
                else:
                    kernel.drop_capabilities()
                kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
                os.read(0, 1)
            finally:
                os._exit(0)
        return pid

    def restore(self) -> None:
        """Restore this process's namespaces, root and working directory. Raises ``OSError``."""
        for descriptor, kind in self._namespaces:
            kernel.enter_namespace(descriptor, kind)
        os.fchdir(self._root)
        kernel.call_named(os.chroot, ".")
        os.fchdir(self._directory)

    def close(self) -> None:
        """Close the file descriptors of these namespaces."""
        for descriptor, _ in self._namespaces:
            os.close(descriptor)
        for descriptor in (self._root, self._directory, self._life, self.lifeline):
            os.close(descriptor)
