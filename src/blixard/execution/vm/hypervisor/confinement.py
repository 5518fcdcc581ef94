"""The sandbox around a hypervisor, which contains a guest that escapes into that process.

It sees only its executable, libraries and firmware, read-only. It has no network unless the guest was granted one,
sees no other processes, has no capabilities, and runs unprivileged even if the worker is root. Everything else is
passed as open file descriptors.
"""

from __future__ import annotations

import contextlib
import os
import re
import resource
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

import msgspec

from blixard.errors import NotSupportedHere
from blixard.execution.backends.processors import set_session_priority
from blixard.execution.vm.hypervisor.bubblewrap import find_bubblewrap
from blixard.execution.vm.hypervisor.firecracker_versions import recommend_version

NOBODY = 65534
KVM_DEVICE = "/dev/kvm"
_LIBRARIES = ("/usr/lib", "/usr/lib64", "/usr/lib32", "/usr/local/lib", "/lib", "/lib64", "/lib32")
LINKS = "/files"
"""A directory in the sandbox with links to inherited file descriptors, so that paths are the same in every clone."""
SOCKETS = "/blixard-sockets"
"""A directory in the sandbox for a program that can only create its sockets by name."""
CAP_SYS_PTRACE = 19
VERSION_TIMEOUT = 30.0

BASE_OPEN_FILES = 256
OPEN_FILES_PER_VCPU = 16
"""Each of the six disks has a queue per vCPU, with two eventfds. KVM adds a descriptor for the vCPU itself."""
OVERHEAD_MB = 4096
"""Address space allowed in addition to guest memory. Most is only reserved: for TCG code, arenas and 64 I/O threads."""
OVERHEAD_MB_PER_VCPU = 512
"""A vCPU adds a thread and disk queues of 256 requests. Each request in flight reserves a stack of 1 MiB in QEMU."""
STACK_MB = 8
"""Each thread reserves as much as the stack limit, so the worker's own limit must not be inherited."""
MALLOC_ARENAS = 8
"""An arena reserves 64 MiB. By default, glibc creates one for each thread, up to eight per CPU of the host."""
OOM_SCORE = 500
"""Makes the OOM killer prefer a VM to the worker."""


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """A hypervisor's executable, and what it needs in its sandbox."""

    title: str
    executable: str
    install_hint: str
    min_version: tuple[int, int]
    """The oldest version that has been tested."""
    other_paths: tuple[str, ...] = ()
    """Where distributions install it outside ``PATH``."""
    data: tuple[str, ...] = ()
    has_sockets: bool = False

    def find_outside_path(self) -> str | None:
        return next(filter(shutil.which, self.other_paths), None)


QEMU = Program(
    title="QEMU",
    executable="qemu-system-x86_64",
    install_hint="install it (Debian, Ubuntu: apt install qemu-system-x86; Fedora: dnf install qemu-system-x86-core; "
    "RHEL: dnf install qemu-kvm-core)",
    min_version=(7, 2),
    other_paths=("/usr/libexec/qemu-kvm",),
    data=("/usr/share/qemu", "/usr/share/qemu-kvm", "/usr/share/seabios", "/usr/local/share/qemu"),
)
FIRECRACKER = Program(
    title="Firecracker",
    executable="firecracker",
    install_hint=f"{recommend_version()} from https://github.com/firecracker-microvm/firecracker/releases "
    "as /usr/local/bin/firecracker (1.12 or later is required, and only 1.12.1 has been tested)",
    min_version=(1, 12),
    has_sockets=True,
)


def find_vm_bubblewrap() -> str:
    """Return the bubblewrap to start a hypervisor with. Raises ``NotSupportedHere``.

    A root worker runs the hypervisor as another user, so it needs one that is accessible to all users.
    """
    return find_bubblewrap(world_accessible=os.geteuid() == 0)[0]


class Confinement(msgspec.Struct, frozen=True, kw_only=True):
    """Starts a hypervisor in a sandbox. Create instances with ``find``."""

    program: Program
    path: str
    bubblewrap: str

    @classmethod
    def find(cls, program: Program = QEMU) -> Confinement:
        """Locate the program and bubblewrap, or raise ``NotSupportedHere`` with an installation hint."""
        path = shutil.which(program.executable) or program.find_outside_path()
        if path is None:
            raise NotSupportedHere(f"{program.executable} is not installed on this host", hint=program.install_hint)
        try:
            bubblewrap = find_vm_bubblewrap()
        except NotSupportedHere as error:
            raise NotSupportedHere(f"{program.title} cannot be confined: {error.message}", hint=error.hint) from error
        return cls(program=program, path=os.path.realpath(path), bubblewrap=bubblewrap)

    def command(self, arguments: Sequence[str], *, network: bool, kvm: bool, links: Mapping[str, int]) -> list[str]:
        args = [self.bubblewrap, "--unshare-all", "--die-with-parent", "--as-pid-1"]
        args += ["--cap-drop", "ALL", "--uid", str(NOBODY), "--gid", str(NOBODY), "--hostname", "vm", "--clearenv"]
        args += ["--setenv", "MALLOC_ARENA_MAX", str(MALLOC_ARENAS)]
        args += _mount_args([*self.program.data, "/etc/ld.so.cache", self.path])
        for name, descriptor in links.items():
            args += ["--symlink", f"/proc/self/fd/{descriptor}", f"{LINKS}/{name}"]
        if self.program.has_sockets:
            args += ["--size", "4096", "--tmpfs", SOCKETS]
        args += ["--proc", "/proc"]
        if network:
            args += ["--share-net", "--ro-bind-try", os.path.realpath("/etc/resolv.conf"), "/etc/resolv.conf"]
        if kvm:
            args += ["--dev-bind", KVM_DEVICE, KVM_DEVICE]
        return [*args, "--remount-ro", "/", "--chdir", "/", "--", self.path, *arguments]

    def host_path(self, pid: int, path: str) -> str:
        """Return the path through which the host reaches ``path`` in the sandbox of this process."""
        return f"/proc/{pid}/root{path}"

    def start(
        self,
        arguments: Sequence[str],
        *,
        keep: Sequence[int],
        links: Mapping[str, int] = {},
        space_mb: int = 0,
        vcpus: int = 1,
        connections: int = 0,
        file_bytes: int = 0,
        network: bool = False,
        kvm: bool = False,
        stdout: int | IO[bytes] = subprocess.PIPE,
        stderr: int | IO[bytes] = subprocess.PIPE,
    ) -> subprocess.Popen[bytes]:
        """Start the program with the file descriptors in ``keep`` and ``links``. It dies with the calling thread.

        The resource limits allow for a guest with ``space_mb`` of memory, ``vcpus`` and ``connections`` to the network.
        ``file_bytes`` is the size of the largest file that the program may write. The returned process is bubblewrap,
        with the program as its only child; they share a new process group (see ``kill_group``). Raises ``OSError``.
        """
        user = NOBODY if os.geteuid() == 0 else None
        groups = _get_kvm_groups(kvm) if user is not None else None
        limits = _rlimit_prefix(space_mb, vcpus, connections, file_bytes)
        process = subprocess.Popen(
            [*limits, *self.command(arguments, network=network, kvm=kvm, links=links)],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            pass_fds=[*keep, *links.values()],
            user=user,
            group=user,
            extra_groups=groups,
            start_new_session=True,
            cwd="/",
            env={},
        )
        set_session_priority(process.pid)
        return process

    def version(self) -> str:
        """Return the program's version. Raises ``NotSupportedHere`` if it cannot run in the sandbox or is too old."""
        return read_version(self.query("--version"), self.program)

    def query(self, *arguments: str) -> str:
        """Run the program in the sandbox and return its output. Raises ``NotSupportedHere``."""
        try:
            process = self.start(arguments, keep=())
            output, stderr = communicate(process, VERSION_TIMEOUT)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise NotSupportedHere(f"{self.path} cannot be run confined: {error}") from error
        if process.returncode != 0:
            reason = stderr.decode(errors="replace").strip()[:500]
            raise NotSupportedHere(
                f"{self.path} cannot be run confined: {reason}",
                hint="allow unprivileged user namespaces, and install it and bubblewrap where all users can run them",
            )
        return output.decode(errors="replace")


def read_version(output: str, program: Program) -> str:
    """Parse the output of ``--version``. Raises ``NotSupportedHere`` if the version is missing or too old."""
    name, hint = program.executable, program.install_hint
    found = re.search(r"(?:version |\bv)((\d+)\.(\d+)[.\d]*)", output)
    if found is None:
        raise NotSupportedHere(f"{name} did not report its version: {output[:100]!r}", hint=hint)
    if (int(found[2]), int(found[3])) < program.min_version:
        wanted = ".".join(map(str, program.min_version))
        raise NotSupportedHere(f"{name} is version {found[2]}.{found[3]}, {wanted} is needed", hint=hint)
    return found[1]


def can_access_sandboxes() -> bool:
    """Return whether ``host_path`` works. Root's sandboxes belong to another user, so it needs a capability."""
    found = re.search(r"^CapEff:\s*(\w+)", Path("/proc/self/status").read_text(), re.MULTILINE)
    return os.geteuid() != 0 or found is None or bool(int(found[1], 16) >> CAP_SYS_PTRACE & 1)


def communicate(process: subprocess.Popen[bytes], seconds: float) -> tuple[bytes, bytes]:
    """Wait for the process and return its output. On timeout, kill it and raise ``subprocess.TimeoutExpired``."""
    try:
        return process.communicate(timeout=seconds)
    except BaseException:
        kill_group(process)
        process.communicate()
        raise


def kill_group(process: subprocess.Popen[bytes]) -> None:
    """Kill bubblewrap and its child together. Killing only bubblewrap could orphan a child that is just starting.

    Call this only while one of them is known to exist, since the process group id could be reused afterwards.
    """
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def _mount_args(paths: Sequence[str]) -> list[str]:
    args = []
    for name in _LIBRARIES:
        if os.path.islink(name):
            args += ["--symlink", os.readlink(name), name]
        elif os.path.isdir(name):
            args += ["--ro-bind", name, name]
    for name in paths:
        if os.path.exists(name):
            args += ["--ro-bind", name, name]
    return args


def _rlimit_prefix(space_mb: int, vcpus: int, connections: int, file_bytes: int) -> list[str]:
    """Return a command prefix that applies the resource limits.

    A shell is used because the worker cannot set the limits of another user's process, and running Python code between
    fork and exec is unsafe in a multithreaded process.
    """
    open_files = _cap_limit(resource.RLIMIT_NOFILE, BASE_OPEN_FILES + vcpus * OPEN_FILES_PER_VCPU + connections)
    space = _cap_limit(resource.RLIMIT_AS, (space_mb + OVERHEAD_MB + vcpus * OVERHEAD_MB_PER_VCPU) << 20)
    stack = _cap_limit(resource.RLIMIT_STACK, STACK_MB << 20)
    options = {"c": 0, "n": open_files, "f": file_bytes // 512, "v": space >> 10, "s": stack >> 10}
    limits = "; ".join(f"ulimit -{option} {value}" for option, value in options.items())
    return ["/bin/sh", "-c", f'{limits}; echo {OOM_SCORE} >/proc/self/oom_score_adj; exec "$0" "$@"']


def _cap_limit(kind: int, wanted: int) -> int:
    """Cap a limit at the worker's hard limit. The shell would refuse a higher one, and keep the worker's soft limit."""
    hard = resource.getrlimit(kind)[1]
    return wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)


def _get_kvm_groups(kvm: bool) -> list[int]:
    return [os.stat(KVM_DEVICE).st_gid] if kvm else []


def find_child(pid: int) -> int | None:
    """Return the PID of the hypervisor, the only child of bubblewrap, or None if it has exited."""
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:
        return None
    return int(children[0]) if children else None
