"""Imitates macOS by hiding Linux's names, C functions and /proc. Put this directory on PYTHONPATH."""

import errno
import importlib
import os
import sys
import sysconfig
import tempfile

LINUX_NAMES = {
    "os": (
        "O_PATH",
        "O_TMPFILE",
        "sched_get",
        "sched_set",
        "pipe2",
        "memfd",
        "pidfd",
        "eventfd",
        "getxattr",
        "fdatasync",
    ),
    "socket": ("SO_PEERCRED", "AF_NETLINK", "AF_VSOCK", "TCP_KEEPIDLE", "SOCK_CLOEXEC", "MSG_CMSG_CLOEXEC"),
    "fcntl": ("F_SETPIPE_SZ", "F_GETPIPE_SZ", "F_ADD_SEALS", "F_SEAL"),
    "select": ("epoll", "POLLRDHUP"),
    "resource": ("prlimit",),
    "time": ("CLOCK_BOOTTIME",),
}
LINUX_FUNCTIONS = {"unshare", "umount2", "prctl", "setns", "clone", "memfd_create"}


def hide(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"} and str(arguments[0]).startswith(("/proc", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))
    if event == "ctypes.dlsym" and arguments[1] in LINUX_FUNCTIONS:
        raise AttributeError(f"dlsym: symbol not found: {arguments[1]}")


def stat(path, *, real=os.stat, **options):
    hide("open", (path,))
    return real(path, **options)


for name in ("asyncio", "ctypes", "urllib.request", "uuid"):  # These would look for macOS's own extension modules.
    importlib.import_module(name)
sysconfig.get_config_vars()
tempfile._O_TMPFILE_WORKS = False
for module, prefixes in LINUX_NAMES.items():
    names = vars(importlib.import_module(module))
    for name in [name for name in names if name.startswith(prefixes)]:
        del names[name]
sys.platform, os.stat = "darwin", stat
sys.addaudithook(hide)
