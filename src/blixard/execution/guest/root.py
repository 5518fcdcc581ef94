"""Mounts a clone's own disks, and makes them the guest's root file system."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator

from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.sandbox.plan import (
    CODE,
    GENERATED,
    HOME,
    HOST_NAME,
    IMAGE,
    INSIDE_ID,
    OWN_WORK,
    TEMPORARY,
    WORK,
)
from blixard.execution.guest.protocol import DISKS

HOSTS, RESOLVER = f"{GENERATED}/etc/hosts", f"{GENERATED}/etc/resolv.conf"
"""/etc has symlinks to these, so that the agent never writes to a disk that may be full."""

_MOUNTS = "/mnt/blixard"
_VIRTIO = "/sys/bus/virtio"
_BLOCK_DEVICE = "0x0002"
_LIBRARY = "/opt/blixard/lib"
_OWN_NAME = b" # this host\n"


def prepare_root() -> None:
    """Set up the guest image's root file system for jobs."""
    for path in (OWN_WORK, IMAGE, os.path.dirname(HOSTS)):
        os.makedirs(path)
    for path, text in ((HOSTS, f"127.0.0.1 localhost guest {HOST_NAME}\n::1 localhost\n"), (RESOLVER, "")):
        with open(path, "w", encoding="ascii") as file:
            file.write(text)
    _create_paths()
    _add_job_user()


def add_host_name(name: str) -> None:
    """Make the guest's new host name resolve instead of its previous one, since many programs look it up."""
    with contextlib.suppress(OSError), open(HOSTS, "r+b") as file:  # Root may have removed it in a persistent sandbox.
        lines = [line for line in file if not line.endswith(_OWN_NAME)]
        lines.insert(1, f"127.0.0.1 {name}".encode() + _OWN_NAME)
        file.seek(0)
        file.truncate(file.write(b"".join(lines)))


def enter_disks(names: Collection[str]) -> None:
    """Mount these ``DISKS`` for the agent and all processes that it starts from now on. Raises ``OSError``."""
    with contextlib.ExitStack() as stack:
        for name, device in zip(DISKS, _list_devices()[-len(DISKS) :], strict=True):
            if name in names:
                _mount_disk(name, node := _bind_driver(device))
                if name == "state":
                    stack.enter_context(_use_reserve(node))
        _assemble_root(names)


@contextlib.contextmanager
def _use_reserve(node: str) -> Iterator[None]:
    """Release the blocks that ext4 keeps for itself. On a full disk, an overlay would be mounted read-only."""
    with open(f"/sys/fs/ext4/{os.path.basename(node)}/reserved_clusters", "r+b", buffering=0) as file:
        reserved = file.read()
        os.pwrite(file.fileno(), b"0", 0)
        yield
        os.pwrite(file.fileno(), reserved, 0)


def _assemble_root(names: Collection[str]) -> None:
    layers = ["layer"] * ("layer" in names)
    files = [*(f"{layer}/files" for layer in layers), *["files"] * ("files" in names)]
    if "state" in names and files:
        _mount_overlay(IMAGE, files, "files")
    elif len(files) > 1:
        _mount_overlay(IMAGE, files, None)
    elif files:
        kernel.mount(f"{_MOUNTS}/{files[0]}", IMAGE, None, kernel.MS_BIND)
    if set(names) == {"files"}:
        return
    if "base" not in names:
        _mount_disk("base", "/dev/vda")
    if "state" not in names:
        _mount("memory", f"{_MOUNTS}/state", "tmpfs")
    _mount_overlay(f"{_MOUNTS}/root", [*(f"{layer}/root" for layer in layers), "base"], "root")
    _switch_root(f"{_MOUNTS}/root")
    _create_paths()
    if "state" not in names:  # A build command may want the ID for a user of its own.
        _add_job_user()


def _list_devices() -> list[str]:
    found = []
    for name in sorted(os.listdir(f"{_VIRTIO}/devices"), key=lambda name: int(name.removeprefix("virtio"))):
        with open(f"{_VIRTIO}/devices/{name}/device", encoding="ascii") as file:
            if file.read().strip() == _BLOCK_DEVICE:
                found.append(name)
    return found


def _bind_driver(device: str) -> str:
    """Let the kernel read the size of this clone's disk, and return its device node."""
    with open(f"{_VIRTIO}/drivers/virtio_blk/bind", "w", encoding="ascii") as file:
        file.write(device)
    return f"/dev/{os.listdir(f'{_VIRTIO}/devices/{device}/block')[0]}"


def _mount_disk(name: str, device: str) -> None:
    if name == "state":  # These options keep the host's file sparse.
        _mount(device, f"{_MOUNTS}/{name}", "ext4", data="noinit_itable,discard")
    else:
        _mount(device, f"{_MOUNTS}/{name}", "ext4", kernel.MS_RDONLY)


def _mount_overlay(target: str, lower: list[str], upper: str | None) -> None:
    options = "lowerdir=" + ":".join(f"{_MOUNTS}/{name}" for name in lower)
    if upper is not None:
        for option, path in (("upperdir", f"{_MOUNTS}/state/{upper}"), ("workdir", f"{_MOUNTS}/state/{upper}.work")):
            os.makedirs(path, exist_ok=True)
            options += f",{option}={path}"
    _mount("overlay", target, "overlay", data=options)


def _mount(source: str, target: str, kind: str | None, flags: int = 0, data: str | None = None) -> None:
    os.makedirs(target, exist_ok=True)
    kernel.mount(source, target, kind, flags, data)


def _switch_root(root: str) -> None:
    is_guest_image = os.path.isdir(root + os.path.dirname(_LIBRARY))
    for path in ("/proc", "/sys", "/dev", "/run", *[_LIBRARY] * is_guest_image):
        _mount(path, root + path, None, kernel.MS_BIND | kernel.MS_REC)
    os.chdir(root)
    kernel.mount(".", "/", None, kernel.MS_MOVE)  # A process in a plain chroot cannot create user namespaces.
    os.chroot(".")


def _create_paths() -> None:
    temporary = (TEMPORARY, "/var/tmp", "/run/lock")  # noqa: S108 -- the guest's own
    for path in (WORK, HOME, CODE, "/etc", *temporary):
        os.makedirs(path, exist_ok=True)
    for path in temporary:
        os.chmod(path, 0o1777)  # noqa: S103 -- unpacking a base drops the sticky bit
    for target in (HOSTS, RESOLVER):
        if not os.path.islink(path := target.removeprefix(GENERATED)):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
            os.symlink(target, path)
    if os.path.isdir(_LIBRARY):  # Debian has only python3. A base is left as it is.
        with contextlib.suppress(OSError):  # It exists, or the disk is full.
            os.symlink("python3", "/usr/bin/python")


def _add_job_user() -> None:
    for path, rest in (("/etc/passwd", f"{INSIDE_ID}::{HOME}:/bin/sh"), ("/etc/group", "")):
        with open(path, "a+", encoding="utf-8", errors="replace") as file:
            file.seek(0)
            if not any(line.split(":")[2:3] == [str(INSIDE_ID)] for line in file):
                file.write(f"job:x:{INSIDE_ID}:{rest}\n")
