"""Derives an image's digest and initrd from its inputs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from blixard.execution.guest.protocol import VERSION as PROTOCOL
from blixard.execution.vm.image.cpio import CpioEntry, write_archive
from blixard.execution.vm.image.guest_code import find_guest_code, init_script
from blixard.execution.vm.image.python_packages import pinned_agent_packages
from blixard.execution.vm.image.spec import ImageSpec, hash_bytes, hash_inputs

VERSION = "3"
"""The version of the build procedure. Changing it changes all image digests."""


class ImageRecipe:
    """Computes the digests of an image and its parts before anything is built.

    A change to the guest code affects the image's digest but neither part, so it needs only a new initrd, which takes a
    second.
    """

    def __init__(self, spec: ImageSpec, parts: Mapping[str, str] = {}, *, vsock: bool = True) -> None:
        """``parts`` holds the inputs of an existing image whose kernel and root file system should be reused.

        Without ``vsock``, the boot part is the one of earlier releases, which lacks the drivers for Firecracker.
        """
        self._vsock = vsock
        self.spec = spec
        self._parts = parts

    @cached_property
    def boot_inputs(self) -> dict[str, str]:
        spec = self.spec
        inputs = {"part": "boot", "version": VERSION, "suite": spec.suite, "mirror": spec.mirror, "as_of": spec.as_of}
        return inputs | {"drivers": "vsock"} if self._vsock else inputs

    @cached_property
    def root_inputs(self) -> dict[str, str]:
        spec = hash_bytes(self.spec.inputs())
        return {"part": "root", "version": VERSION, "spec": spec, "packages": " ".join(pinned_agent_packages())}

    @cached_property
    def inputs(self) -> dict[str, str]:
        return {
            "version": VERSION,
            "boot": self.boot_key,
            "root": self.root_key,
            "code": hash_bytes(self._code),
            "protocol": str(PROTOCOL),
        }

    @property
    def digest(self) -> str:
        return hash_inputs(self.inputs)

    @property
    def boot_key(self) -> str:
        return self._parts.get("boot") or hash_inputs(self.boot_inputs)

    @property
    def root_key(self) -> str:
        return self._parts.get("root") or hash_inputs(self.root_inputs)

    def initrd(self, modules: bytes, busybox: bytes) -> bytes:
        """Return the initrd: the busybox, kernel module and guest code archives, concatenated."""
        return write_archive([CpioEntry("bin/busybox", busybox, 0o755)]) + modules + self._code

    @cached_property
    def _code(self) -> bytes:
        return write_archive([CpioEntry("init", init_script(), 0o755), *find_guest_code()])
