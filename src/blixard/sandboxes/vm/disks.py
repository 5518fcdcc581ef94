"""A sandbox in a VM keeps its image's disks, because its memory and its own disk depend on their exact content."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

import blixard
from blixard.execution.backends.contract import MountedImage
from blixard.execution.vm.backend.persistent import link_or_copy
from blixard.sandboxes.agent.messages import ContextPython
from blixard.system.filesystem import write_private

_RECORD = "image.json"
_DISKS = ("base", "layer", "files")


class KeptImage(msgspec.Struct, frozen=True):
    release: str
    environment: dict[str, str]
    python: ContextPython


def find_image(directory: Path) -> KeptImage | None:
    """Return the image in a VM's directory, unless its runtime is from another release or was unavailable."""
    with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
        kept = msgspec.json.decode((directory / _RECORD).read_bytes(), type=KeptImage)
        return kept if kept.release == blixard.__version__ and not kept.python.is_temporary else None
    return None


def keep_image(directory: Path, mounted: MountedImage, python: ContextPython) -> KeptImage:
    """Add the missing disks to a VM's directory, and renew the runtime of a base."""
    if mounted.disks.base is not None:
        (directory / "files.ext4").unlink(missing_ok=True)
    for name in _DISKS:
        if (source := getattr(mounted.disks, name)) and not (target := directory / f"{name}.ext4").exists():
            link_or_copy(Path(source), target)
    kept = KeptImage(blixard.__version__, mounted.environment, python)
    write_private(directory / _RECORD, msgspec.json.encode(kept))
    return kept


def drop_image(directory: Path) -> None:
    for name in (_RECORD, *(f"{disk}.ext4" for disk in _DISKS)):
        (directory / name).unlink(missing_ok=True)
