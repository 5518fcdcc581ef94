"""Paths of a built guest image."""

from __future__ import annotations

from pathlib import Path

import msgspec

from blixard.execution.vm.image.spec import DEFAULT_SUITE

KERNEL, INITRD, ROOT, MANIFEST = "vmlinuz", "initrd", "root.ext4", "manifest.json"


class GuestImage(msgspec.Struct, frozen=True, kw_only=True):
    """The read-only files that a VM boots from, verified against the manifest by the store.

    ``digest`` is the hex SHA-256 of the image's inputs, so equal inputs identify the same image.
    """

    name: str
    digest: str
    directory: Path
    suite: str = DEFAULT_SUITE

    @property
    def kernel(self) -> Path:
        return self.directory / KERNEL

    @property
    def initrd(self) -> Path:
        return self.directory / INITRD

    @property
    def root(self) -> Path:
        """An ext4 file system, attached read-only."""
        return self.directory / ROOT
