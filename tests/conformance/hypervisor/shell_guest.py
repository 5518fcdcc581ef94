"""A guest whose agent is a shell: it carries out one line after the other and says ``end STATUS`` after each.

It has the kernel and drivers of the default image, and boots in seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from pathlib import Path
from typing import Self

from blixard.execution.vm.hypervisor.contract import Machine
from blixard.execution.vm.image.builder import ensure_default_image
from blixard.execution.vm.image.cpio import CpioEntry, write_archive
from blixard.execution.vm.image.guest_image import INITRD, KERNEL, ROOT, GuestImage
from blixard.execution.vm.image.store import ImageStore
from tests.cache import CACHE

SECONDS = 100.0
"""For anything that a guest does; a loaded machine without KVM is slow."""
INIT = b"""#!/bin/busybox sh
B=/bin/busybox
$B mkdir -p /proc /sys /dev
$B mount -t proc proc /proc
$B mount -t sysfs sysfs /sys
$B mount -t devtmpfs devtmpfs /dev
$B --install -s /bin
export PATH=/bin
while read -r module; do insmod "/modules/$module"; done <"/modules/order${BLIXARD_VSOCK:+-vsock}"
if [ -n "$BLIXARD_VSOCK" ]; then
    poweroff() { reboot "$@"; }
    mkdir /image
    until mount -t ext4 -o ro /dev/vda /image; do usleep 10000; done
    mount --bind /guest/lib /image/tmp
    mkfifo /to-shell /to-host
    chroot /image /usr/bin/python3 -S /tmp/relay.py >/to-shell </to-host &
    exec 3</to-shell 4>/to-host
else
    until port=$(ls /dev/vport* 2>/dev/null); do usleep 10000; done
    exec 3<>"$port" 4>&3
fi
echo ready >&4
while read -r line <&3; do
    eval "$line" >&4 2>&1
    echo "end $?" >&4
done
"""
RELAY = b"""
import os, select
from blixard.execution.guest.port import accept_host, listen_for_host
listener, host = listen_for_host(), None
while True:
    ready = select.select([listener] if host is None else [listener, host, 0], [], [])[0]
    if listener in ready:
        host = accept_host(listener) or host
        continue
    try:
        if 0 in ready:
            os.write(host, os.read(0, 4096))
        if host in ready and not os.write(1, os.read(host, 4096)):
            host = None
    except OSError:
        host = None
"""
"""Connects the shell to the host over vsock, which busybox cannot do."""


def make_image(directory: Path) -> GuestImage:
    """Put the image's files into ``directory``."""
    default = ensure_default_image(ImageStore(CACHE / "vm" / "images"), lambda step: None)
    initrd = default.initrd.read_bytes() + write_archive(
        [CpioEntry("init", INIT, 0o755), CpioEntry("guest/lib/relay.py", RELAY)]
    )
    (directory / INITRD).write_bytes(initrd)
    for name in (KERNEL, ROOT):
        (directory / name).symlink_to(default.directory / name)
    return GuestImage(name="shell", digest=hashlib.sha256(initrd).hexdigest(), directory=directory)


class Shell:
    """The host's end. ``async with`` it around one conversation."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    async def __aenter__(self) -> Self:
        self._reader, self._writer = await self._machine.open_agent()
        return self

    async def __aexit__(self, *error: object) -> None:
        self._writer.close()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()

    async def read_line(self) -> str:
        async with asyncio.timeout(SECONDS):
            line = await self._reader.readline()
        if not line:
            raise EOFError(f"the port was closed; the console says {self._machine.console!r}")
        return line.decode().rstrip("\n")

    async def send(self, line: str) -> None:
        self._writer.write(line.encode() + b"\n")
        await self._writer.drain()

    async def run(self, line: str) -> str:
        """Return what the line printed."""
        await self.send(line)
        said: list[str] = []
        while not (word := await self.read_line()).startswith("end "):
            said.append(word)
        return "\n".join(said)


async def ready(machine: Machine) -> None:
    async with Shell(machine) as shell:
        said = await shell.read_line()
    assert said == "ready", f"{said!r}: {machine.console}"


async def run(machine: Machine, line: str) -> str:
    async with Shell(machine) as shell:
        return await shell.run(line)
