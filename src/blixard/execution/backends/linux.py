"""Linux system calls that some Python builds, such as conda-forge's, lack.

ctypes is imported only on those builds, because it would slow down short commands.
"""

from __future__ import annotations

import errno
import os
import select
import signal

MFD_CLOEXEC, MFD_ALLOW_SEALING = 1, 2
F_ADD_SEALS, F_GET_SEALS = 1033, 1034
F_OFD_GETLK, F_OFD_SETLK = 36, 37
F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW, F_SEAL_WRITE = 1, 2, 4, 8
MADV_PAGEOUT = 21

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def pidfd_open(pid: int) -> int:
    """Return a pidfd, which refers to the same process even if its PID is reused. Raises ``OSError``."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    from blixard.execution.backends.sandbox import kernel

    return kernel.system_call("pidfd_open", _PIDFD_OPEN, pid, 0)


def is_gvisor() -> bool:
    """Return whether the kernel is gVisor, which always reports this build date."""
    return os.uname().version == "#1 SMP Sun Jan 10 15:06:54 PST 2016"


def has_pidfds() -> bool:
    """Return whether the kernel provides pidfds. Linux before 5.3 and older versions of gVisor do not."""
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as error:
        return error.errno not in (errno.ENOSYS, errno.EPERM)  # EPERM comes from old container runtimes' filters.
    return True


def pidfd_send_signal(process: int, number: int) -> None:
    """Send a signal to the process that a pidfd refers to. Raises ``OSError``."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(process, number)
        return
    from blixard.execution.backends.sandbox import kernel

    kernel.system_call("pidfd_send_signal", _PIDFD_SEND_SIGNAL, process, number, None, 0)


def pidfd_wait(process: int, seconds: float) -> bool:
    """Return whether the process that a pidfd refers to has exited, waiting up to ``seconds``."""
    poller = select.poll()  # select() rejects descriptors above 1023.
    poller.register(process, select.POLLIN)
    return bool(poller.poll(seconds * 1000))


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Create a memfd and return its file descriptor. Raises ``OSError``."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    from blixard.execution.backends.sandbox import kernel

    return kernel.create_memfd(name, flags)
