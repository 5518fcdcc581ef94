"""Probes whether KVM works by booting a kernel with a timeout, and caches the result.

Being able to open /dev/kvm is not enough: on some hosts, especially nested ones, firmware runs under KVM but Linux
hangs. The probe therefore boots a real kernel without a root file system and waits for the resulting panic.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import platform
import stat
import subprocess
import time
import uuid
from pathlib import Path

import msgspec

from blixard.execution.vm.hypervisor.confinement import KVM_DEVICE, NOBODY, Confinement, communicate
from blixard.execution.vm.hypervisor.contract import Accelerator
from blixard.execution.vm.hypervisor.definition import KERNEL_ARGUMENTS, KVM_CPU
from blixard.execution.vm.hypervisor.guest_memory import Descriptors, create_memory_from_bytes

PROBE_SECONDS = 20.0
"""With working KVM, the boot takes one or two seconds, even on a nested or loaded host."""
PROBE_MEMORY_MB = 256
FAILURE_SECONDS = 24 * 3600.0
"""How long a failed probe is cached. The host may only have been busy, but each retry can delay a job by 20 s."""
RETRY_SECONDS = 60.0
"""How long a failed probe is cached when a paused VM needs KVM to resume."""
CACHE_FILE = "kvm.json"
MAX_CACHE_BYTES = 64 * 1024
CPU_INFO = Path("/proc/cpuinfo")
_MAX_CONSOLE_BYTES = 1024 * 1024
_BOOTED_MARKER = b"Kernel panic - not syncing: VFS: Unable to mount root fs"


class KvmFinding(msgspec.Struct, frozen=True, kw_only=True):
    """A probe result, valid for ``host``. ``reason`` explains why KVM does not work, and is empty if it does."""

    host: dict[str, str]
    works: bool
    reason: str = ""
    probed_at: float = 0.0


def describe_host(version: str, device: str = KVM_DEVICE) -> dict[str, str]:
    """Return the host properties that determine whether KVM works. Raises ``OSError`` if the device is missing."""
    found = os.stat(device)
    return {
        "kernel": platform.release(),
        "processor": read_cpu_field("model name"),
        "hypervisor": version,
        "device": f"{found.st_dev}:{found.st_ino}:{found.st_rdev}",
        "access": f"{stat.S_IMODE(found.st_mode):o}:{found.st_uid}:{found.st_gid}",
    }


def read_cpu_field(name: str) -> str:
    """Return a field of /proc/cpuinfo for the first CPU. The others are slow to read on a large host."""
    with contextlib.suppress(OSError), CPU_INFO.open() as file:
        for line in itertools.takewhile(str.strip, file):
            field, _, value = line.partition(":")
            if field.strip() == name:
                return value.strip()
    return "unknown"


def describe_cpu() -> str:
    """Return the CPU's model and a digest of its flags, which differ between clouds and after microcode updates."""
    flags = " ".join(sorted(read_cpu_field("flags").split()))
    digest = hashlib.sha256(flags.encode()).hexdigest()[:12]
    return f"{read_cpu_field('model name')} (flags {digest})"


def load_cached(directory: Path, host: dict[str, str], failure_seconds: float = FAILURE_SECONDS) -> KvmFinding | None:
    """Return the cached result for this host, or None if it is missing, stale or unreadable."""
    try:
        with (directory / CACHE_FILE).open("rb") as file:
            result = msgspec.json.decode(file.read(MAX_CACHE_BYTES), type=KvmFinding)
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return None
    is_current = result.works or 0 <= time.time() - result.probed_at < failure_seconds
    return result if result.host == host and is_current else None


def save_cached(directory: Path, result: KvmFinding) -> None:
    """Cache a probe result. Write errors are ignored, since they only cause another probe."""
    temporary = directory / f".{CACHE_FILE}.{uuid.uuid4().hex[:8]}"
    with contextlib.suppress(OSError):
        directory.mkdir(parents=True, exist_ok=True)
        temporary.write_bytes(msgspec.json.encode(result))
        temporary.replace(directory / CACHE_FILE)


def check_kvm_device(device: str = KVM_DEVICE) -> str | None:
    """Return why the hypervisor's user cannot use the KVM device, or None if it can. The device is not opened."""
    try:
        found = os.stat(device)
    except OSError:
        return f"{device} does not exist"
    if not stat.S_ISCHR(found.st_mode):
        return f"{device} is not a character device"
    if os.geteuid() == 0:  # the hypervisor then runs as NOBODY, in the device's group
        needed = stat.S_IRUSR | stat.S_IWUSR if found.st_uid == NOBODY else stat.S_IRGRP | stat.S_IWGRP
        if found.st_mode & needed != needed:
            return f"VMs do not run as root, and {device} is not group-accessible; use group kvm and mode 0660"
    elif not os.access(device, os.R_OK | os.W_OK):
        return f"{device} cannot be opened; add this user to the group that owns it"
    return None


def probe_boot(
    confinement: Confinement,
    kernel: Path,
    accelerator: Accelerator = Accelerator.KVM,
    seconds: float = PROBE_SECONDS,
    arguments: str = "",
) -> str | None:
    """Boot the kernel, blocking for up to ``seconds``. Return None on success, or a description of the failure."""
    with Descriptors() as owned:
        try:
            image = owned.own(load_file(kernel))
            process = confinement.start(
                _build_arguments(accelerator, image, arguments),
                keep=(image,),
                space_mb=PROBE_MEMORY_MB,
                kvm=accelerator is Accelerator.KVM,
                stderr=subprocess.STDOUT,
            )
        except OSError as error:
            return f"the probe could not start: {error}"
        try:
            console, _ = communicate(process, seconds)
        except subprocess.TimeoutExpired:
            return f"the guest kernel did not boot within {seconds:g} s"
    if _BOOTED_MARKER in console[-_MAX_CONSOLE_BYTES:]:
        return None
    last = console.decode(errors="replace").strip().splitlines()[-1:]
    return f"the guest kernel did not boot: {''.join(last)[:300] or 'it printed nothing'}"


def load_file(path: Path) -> int:
    """Copy a file to a memfd, which QEMU's user can read regardless of the file's location. Raises ``OSError``."""
    return create_memory_from_bytes(path.name, path.read_bytes())


def _build_arguments(accelerator: Accelerator, kernel: int, kernel_arguments: str) -> list[str]:
    return [
        *("-machine", "q35,usb=off,sata=off", "-accel", accelerator.value, "-m", f"{PROBE_MEMORY_MB}M"),
        *("-nodefaults", "-no-user-config", "-nographic", "-no-reboot"),
        *("-cpu", KVM_CPU if accelerator is Accelerator.KVM else "qemu64"),
        *("-chardev", "stdio,id=console,signal=off", "-serial", "chardev:console"),
        *("-kernel", f"/proc/self/fd/{kernel}", "-append", f"{KERNEL_ARGUMENTS} {kernel_arguments}"),
    ]
