"""The disks that a clone gets in addition to those of its template."""

from __future__ import annotations

import msgspec


class VmDisks(msgspec.Struct, frozen=True, kw_only=True):
    """Host paths of ext4 file systems. The host never mounts or parses one that a guest wrote."""

    base: str | None = None
    """The root file system of an image's base. Without it, the guest image provides the root."""
    layer: str | None = None
    """The ``state`` of the VM that built the image."""
    files: str | None = None
    """The image's Python packages, or Blixard's runtime."""
    state: str | None = None
    """The only writable disk, which receives all changes to the others. Without it, they stay in memory."""
    stamp: int = 0
    """Distinguishes disks that were rebuilt at the same paths."""
    memory: str | None = None
    """The directory to which the VM can be suspended."""
    system: str | None = None
    """The guest image's disk that a suspended VM had. If this is set, the VM resumes from ``memory``."""

    @property
    def is_exclusive(self) -> bool:
        """Whether a VM with these disks has state of its own, so that no other can replace it."""
        return self.state is not None or self.memory is not None


NO_DISKS = VmDisks()
