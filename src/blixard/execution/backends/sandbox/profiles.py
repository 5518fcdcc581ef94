"""The seccomp and AppArmor profiles under which a worker can create sandboxes, and how to install them."""

from __future__ import annotations

import errno
import os
import re
import sys
from pathlib import Path
from typing import Literal

import msgspec

from blixard.execution.backends.sandbox.syscalls import PERSONALITIES, SOCKET_FAMILIES

Engine = Literal["docker", "podman", "kubernetes"]

SANDBOX_CALLS = (
    *("clone", "unshare", "setns", "sethostname", "keyctl", "chroot", "pivot_root", "openat2"),
    *("mount", "umount2", "open_tree", "move_mount", "mount_setattr", "fsopen", "fsconfig", "fsmount"),
)
"""The calls that build a sandbox. The filter inside it denies or restricts each of them."""
_ORDINARY_CALLS = """
read write open close stat fstat lstat poll lseek mmap mprotect munmap brk rt_sigaction rt_sigprocmask rt_sigreturn
ioctl pread64 pwrite64 readv writev access pipe select sched_yield mremap msync mincore madvise shmget shmat shmctl dup
dup2 pause nanosleep getitimer alarm setitimer getpid sendfile connect accept sendto recvfrom sendmsg recvmsg shutdown
bind listen getsockname getpeername setsockopt getsockopt fork vfork execve exit wait4 kill uname semget semop semctl
shmdt msgget msgsnd msgrcv msgctl fcntl flock fsync fdatasync truncate ftruncate getdents getcwd chdir fchdir rename
mkdir rmdir creat link unlink symlink readlink chmod fchmod chown fchown lchown umask gettimeofday getrlimit getrusage
sysinfo times getuid getgid setuid setgid geteuid getegid setpgid getppid getpgrp setsid setreuid setregid getgroups
setgroups setresuid getresuid setresgid getresgid getpgid setfsuid setfsgid getsid capget capset rt_sigpending
rt_sigtimedwait rt_sigqueueinfo rt_sigsuspend sigaltstack utime mknod statfs fstatfs getpriority setpriority
sched_setparam sched_getparam sched_setscheduler sched_getscheduler sched_get_priority_max sched_get_priority_min
sched_rr_get_interval mlock munlock mlockall munlockall prctl arch_prctl setrlimit sync gettid readahead setxattr
lsetxattr fsetxattr getxattr lgetxattr fgetxattr listxattr llistxattr flistxattr removexattr lremovexattr fremovexattr
tkill time futex sched_setaffinity sched_getaffinity io_setup io_destroy io_getevents io_submit io_cancel epoll_create
getdents64 set_tid_address restart_syscall semtimedop fadvise64 timer_create timer_settime timer_gettime
timer_getoverrun timer_delete clock_gettime clock_getres clock_nanosleep exit_group epoll_wait epoll_ctl tgkill utimes
mq_open mq_unlink mq_timedsend mq_timedreceive mq_notify mq_getsetattr waitid ioprio_set ioprio_get inotify_init
inotify_add_watch inotify_rm_watch openat mkdirat mknodat fchownat futimesat newfstatat unlinkat renameat linkat
symlinkat readlinkat fchmodat faccessat pselect6 ppoll set_robust_list get_robust_list splice tee sync_file_range
vmsplice utimensat epoll_pwait signalfd timerfd_create eventfd fallocate timerfd_settime timerfd_gettime accept4
signalfd4 eventfd2 epoll_create1 dup3 pipe2 inotify_init1 preadv pwritev rt_tgsigqueueinfo recvmmsg prlimit64 syncfs
sendmmsg getcpu sched_setattr sched_getattr renameat2 seccomp getrandom memfd_create execveat membarrier mlock2
copy_file_range preadv2 pwritev2 pkey_mprotect pkey_alloc pkey_free statx io_pgetevents rseq pidfd_send_signal
pidfd_open close_range faccessat2 epoll_pwait2 landlock_create_ruleset landlock_add_rule landlock_restrict_self
futex_waitv cachestat fchmodat2 map_shadow_stack futex_wake futex_wait futex_requeue mseal
"""
"""The kernel's system call table, in its order, without obsolete calls and those that ``syscalls.py`` denies."""

CONTAINER_APPARMOR = """\
# For containers that run Blixard's sandboxes. The default profiles of container runtimes deny mounts.
abi <abi/3.0>,

profile blixard-worker flags=(attach_disconnected,mediate_deleted) {
  file,
  network,
  capability,
  mount,
  umount,
  pivot_root,
  signal (receive),
  signal peer=blixard-worker,
  ptrace peer=blixard-worker,
  deny /proc/{kcore,sysrq-trigger} rw,
  deny /sys/** w,
}"""


def seccomp_profile() -> str:
    """Return an allowlist in the format of container runtimes. Other calls return ENOSYS, so programs can fall back."""
    allow = {"action": "SCMP_ACT_ALLOW"}
    rules: list[object] = [{"names": names, **allow} for names in (SANDBOX_CALLS, _ORDINARY_CALLS.split())]
    for names, values in ((["socket", "socketpair"], SOCKET_FAMILIES), (["personality"], PERSONALITIES)):
        rules += [{"names": names, **allow, "args": [{"index": 0, "op": "SCMP_CMP_EQ", "value": v}]} for v in values]
    profile = {"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": errno.ENOSYS, "syscalls": rules}
    return msgspec.json.format(msgspec.json.encode(profile)).decode()


def apparmor_profile() -> str:
    """Return the profile for this container or, outside one, the profile that exempts this installation on Ubuntu."""
    if sys.platform != "linux" or find_engine():
        return CONTAINER_APPARMOR
    # AppArmor resolves symlinks, and identifies a script by its own path instead of its interpreter's.
    programs = (Path(sys.executable).resolve(), Path(sys.executable).with_name("blixard").resolve())
    paths = ",".join(re.sub(r'[][\\"*?{},^@]', r"\\\g<0>", str(path)[1:]) for path in programs)
    return (
        "# Lets every program that this Python runs create user namespaces. See docs/how-to/install.md.\n"
        f'abi <abi/4.0>,\n\nprofile blixard "/{{{paths}}}" flags=(unconfined) {{\n  userns,\n}}'
    )


def find_engine() -> Engine | None:
    """Return what started this container, or None if there is no sign of a container."""
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return "kubernetes"
    if os.path.exists("/run/.containerenv"):
        return "podman"
    return "docker" if os.path.exists("/.dockerenv") else None


def describe_container_fix(engine: Engine | None, *, has_apparmor: bool) -> str:
    """Return all changes that a container needs, because each obstacle hides the next."""
    steps = ["save `blixard doctor --profile seccomp` as blixard.json"]
    if engine == "kubernetes":
        steps[0] += " in /var/lib/kubelet/seccomp on each node"
        options = (
            "hostUsers: false, procMount: Unmasked, seccompProfile: {type: Localhost, localhostProfile: blixard.json}"
        )
        options += ", appArmorProfile: {type: Localhost, localhostProfile: blixard-worker}" * has_apparmor
        start = f"give the pod {options}"
    else:
        steps[0] += " on the host"
        unmask = "'unmask=/proc/*'" if engine == "podman" else "systempaths=unconfined"
        options = " --security-opt ".join(
            ["", "seccomp=blixard.json", unmask, *["apparmor=blixard-worker"] * has_apparmor]
        )
        start = f"start the container with `{engine or 'docker'} run{options}`"
    if has_apparmor:
        # On the host, the same command prints another profile.
        steps.append(
            "save this container's `blixard doctor --profile apparmor` there as /etc/apparmor.d/blixard-worker"
        )
        steps.append("load that file with `apparmor_parser --replace`")
    return f"{'' if engine else 'if this is a container, '}{', '.join(steps)}, and {start}"
