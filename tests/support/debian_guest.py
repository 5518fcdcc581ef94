"""Builds and boots the emulated Debian machines of ``make test-kvm`` and ``make test-engines``."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from blixard.execution.vm.hypervisor.definition import KERNEL_ARGUMENTS
from tests.cache import CACHE


def run(*command: str | Path, **environment: str) -> None:
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    subprocess.run(command, env=os.environ | {"PATH": path, **environment}, stdout=sys.stderr, check=True)


def cached(name: str, inputs: object, build: Callable[[Path], None]) -> Path:
    """Return the directory that ``build`` fills, replacing any that was built from other inputs."""
    directory = CACHE / "kvm" / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"
    if not directory.exists():
        for old in directory.parent.glob(f"{name}-*"):
            shutil.rmtree(old)
        staging = directory.with_suffix(".new")
        staging.mkdir(parents=True)
        build(staging)
        staging.rename(directory)
    return directory


def install_debian(tree: Path, suite: str, packages: Sequence[str], *, variant: str = "apt") -> None:
    options = [f"--variant={variant}", f"--include={','.join(packages)}", "--dpkgopt=force-unsafe-io"]
    options.append("--keyring=/usr/share/keyrings/debian-archive-keyring.gpg")
    # The kernel has NVMe and ext4 built in, so it needs no initrd.
    run("mmdebstrap", *options, '--aptopt=Acquire::Check-Valid-Until "false"', suite, tree, INITRD="No")


def add_service(tree: Path, unit: str, mount_point: str) -> None:
    """Make the system mount its second disk and start ``unit`` at boot."""
    units = tree / "etc/systemd/system"
    (units / "tests.service").write_text(unit)
    (units / "multi-user.target.wants/tests.service").symlink_to("../tests.service")
    (tree / "etc/fstab").write_text(f"/dev/vda {mount_point} ext4 defaults,x-systemd.device-timeout=0 0 0\n")
    (tree / mount_point.lstrip("/")).mkdir(exist_ok=True)


def make_ext4(tree: Path, disk: Path) -> None:
    run("mke2fs", "-q", "-t", "ext4", "-d", tree, disk, "8G")


def qemu_command(tree: Path, root: Path, disk: Path, kernel_arguments: str) -> list[str]:
    """Return the command for a machine with the kernel in ``tree``. It has no network, and its writes are discarded."""
    (kernel,) = tree.glob("boot/vmlinuz-*")
    # Without tsc=reliable, the kernel would switch to a clock that is slow to emulate when the host is busy.
    arguments = f"root=/dev/nvme0n1 rw {KERNEL_ARGUMENTS} mitigations=off {kernel_arguments}"
    return [
        *("qemu-system-x86_64", "-machine", "q35", "-accel", "tcg", "-smp", "1", "-m", "4G", "-nic", "none"),
        *("-nodefaults", "-display", "none", "-no-reboot", "-kernel", str(kernel), "-append", arguments),
        *("-drive", f"file={root},format=raw,if=none,id=root,snapshot=on,cache=unsafe"),
        *("-device", "nvme,drive=root,serial=root", "-device", "virtio-rng-pci"),
        *("-drive", f"file={disk},format=raw,if=virtio,snapshot=on,cache=unsafe"),
    ]
