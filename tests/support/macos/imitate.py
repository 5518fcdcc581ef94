"""``python tests/support/macos/imitate.py COMMAND...`` runs a command on a strict imitation of macOS.

The command gets a mount namespace with an empty /proc, and a seccomp filter that denies Linux's own system calls.
In that namespace, Python's package ``encodings`` ends by loading ``darwin.py``. Every interpreter imports that package
first, whatever its options and environment are. This reaches the Pythons of this script, of the command and of
``python3``, with all of their virtual environments. This script needs libseccomp, and mypy for its copy of typeshed.
"""

import ast
import ctypes
import errno
import importlib.util
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

PRIVATE = Path("/sys/imitation")  # holds the real /proc, which darwin.py and psutil read
MODULES = "os posix socket _socket fcntl select selectors resource signal time errno mmap termios"
LINUX_CALLS = """
    mount umount2 pivot_root open_tree move_mount mount_setattr fsopen fsconfig fsmount unshare setns clone3 keyctl
    add_key bpf io_uring_setup pidfd_open pidfd_getfd pidfd_send_signal kcmp memfd_create prctl seccomp inotify_init1
    fallocate syncfs sync_file_range openat2 close_range splice signalfd4 sched_setaffinity ioprio_set
"""
CLONE_NEWNS = 0x20000
CLONE_NEWUSER = 0x10000000
RECURSIVE_BIND = 0x5000
RECURSIVE_PRIVATE = 0x44000
DEFAULT_OPEN_FILES = 256
TMPDIR = PRIVATE / "zyxvpxvq6csfxvn_n0000000000000_T"  # As on a Mac, it is long, and behind a symbolic link.
libc = ctypes.CDLL(None, use_errno=True)


class Comparison(ctypes.Structure):
    _fields_ = (("index", ctypes.c_uint), ("kind", ctypes.c_int), ("mask", ctypes.c_uint64), ("value", ctypes.c_uint64))


def check(result, action):
    if result != 0:
        sys.exit(f"cannot imitate macOS: {action}: {os.strerror(ctypes.get_errno())}")


def mount(source, target, kind="", flags=0, options=""):
    result = libc.mount(os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode())
    check(result, f"mount {target}")


def enter_namespace():
    user = os.geteuid()
    group = os.getegid()
    check(libc.unshare(CLONE_NEWNS | (CLONE_NEWUSER if user else 0)), "unshare")
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    mount("none", "/", flags=RECURSIVE_PRIVATE)


def hide_linux_files():
    mount("none", "/sys", "tmpfs", options="mode=755")
    for name in ("proc", "dev"):
        (PRIVATE / name).mkdir(parents=True)
        mount(f"/{name}", PRIVATE / name, flags=RECURSIVE_BIND)
        mount("none", f"/{name}", "tmpfs", options="mode=755")
    for name in ("null", "zero", "random", "urandom", "tty", "ptmx", "pts", "shm"):  # glibc's semaphores need shm
        Path("/dev", name).symlink_to(PRIVATE / "dev" / name)
    Path("/dev/fd").symlink_to(PRIVATE / "proc/self/fd")
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        Path("/dev", name).symlink_to(f"fd/{number}")
    if Path("/etc/machine-id").exists():
        mount("/dev/null", "/etc/machine-id", flags=RECURSIVE_BIND)


def declared_names(statements, system):
    """Yield the names that a stub declares if ``sys`` is ``system``."""
    for node in statements:
        if isinstance(node, ast.If):
            holds = eval(ast.unparse(node.test), {"sys": system})
            yield from declared_names(node.body if holds else node.orelse, system)
        elif isinstance(node, ast.ImportFrom):
            yield from (alias.asname for alias in node.names if alias.asname)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.AnnAssign):
            yield ast.unparse(node.target)
        elif isinstance(node, ast.Assign):
            yield from map(ast.unparse, node.targets)


def find_linux_names(version):
    """Return the names of each module that typeshed declares for Linux and not for macOS."""
    stubs = Path(importlib.util.find_spec("mypy").origin).with_name("typeshed") / "stdlib"
    names = {}
    for module in MODULES.split():
        stub = ast.parse((stubs / ("os/__init__.pyi" if module == "os" else f"{module}.pyi")).read_bytes())
        linux = declared_names(stub.body, SimpleNamespace(platform="linux", version_info=version))
        darwin = declared_names(stub.body, SimpleNamespace(platform="darwin", version_info=version))
        names[module] = sorted(set(linux) - set(darwin))
    return names


def find_interpreters(program):
    beside_program = Path(program).with_name("python3")
    candidates = [sys.executable, shutil.which("python3"), shutil.which(beside_program)]
    if Path(program).name.startswith("python"):
        candidates.append(program)
    return {os.path.realpath(path) for path in candidates if path}


def evaluate(python, expression):
    program = f"import encodings, sys; print(repr(({expression})))"
    return ast.literal_eval(subprocess.check_output([python, "-I", "-S", "-c", program], text=True))


def convert_interpreter(python, copy):
    platform, package, version = evaluate(python, "sys.platform, encodings.__path__[0], sys.version_info[:3]")
    if platform == "darwin":  # It shares its library with an earlier one.
        return
    shutil.copytree(package, copy)
    shutil.copyfile(Path(__file__).with_name("darwin.py"), copy / "_darwin.py")
    with (copy / "__init__.py").open("a") as file:
        file.write(f"\nfrom . import _darwin\n_darwin.install({find_linux_names(version)})\n")
    mount(copy, package, flags=RECURSIVE_BIND)
    if evaluate(python, "sys.platform") != "darwin":
        sys.exit(f"cannot imitate macOS: {python} does not load encodings from {package}")


def deny_linux_calls():
    allow = 0x7FFF0000
    fail = 0x50000
    masked_equal = 7
    seccomp = ctypes.CDLL("libseccomp.so.2", use_errno=True)
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(allow))

    def deny(name, error, *conditions):
        comparisons = [Comparison(index, masked_equal, mask, value) for index, mask, value in conditions]
        array = (Comparison * len(comparisons))(*comparisons)
        number = seccomp.seccomp_syscall_resolve_name(name.encode())
        check(seccomp.seccomp_rule_add_array(rules, fail | error, number, len(array), array), f"deny {name}")

    for name in LINUX_CALLS.split():
        deny(name, errno.ENOSYS)
    for flag in (CLONE_NEWNS, *(1 << bit for bit in range(25, 31))):  # every kind of namespace
        deny("clone", errno.EPERM, (0, flag, flag))
    for name in ("socket", "socketpair"):
        deny(name, errno.EPROTONOSUPPORT, (1, 0xF, socket.SOCK_SEQPACKET))
    deny("socket", errno.EAFNOSUPPORT, (0, 0xFF, socket.AF_NETLINK))
    check(seccomp.seccomp_load(rules), "load the filter")


def main(command):
    program = shutil.which(command[0]) or sys.exit(f"{command[0]}: command not found")
    if sys.platform != "darwin":  # A Mac, or the imitation itself, just runs the command.
        interpreters = find_interpreters(program)
        umask = os.umask(0o022)
        enter_namespace()
        hide_linux_files()
        for index, python in enumerate(interpreters):
            convert_interpreter(python, PRIVATE / f"encodings{index}")
        os.umask(umask)
        TMPDIR.symlink_to(os.environ.get("TMPDIR", "/tmp"))
        os.environ["TMPDIR"] = f"{TMPDIR}/"
        resource.setrlimit(resource.RLIMIT_NOFILE, (DEFAULT_OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        deny_linux_calls()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which the command would inherit.
    os.execv(program, command)


if __name__ == "__main__":
    main(sys.argv[1:] or sys.exit(__doc__))
