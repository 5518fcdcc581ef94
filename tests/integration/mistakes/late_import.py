"""A job whose first attempt imports a module that an upgrade has removed."""

from pathlib import Path


def import_late(started: Path, gate: Path) -> str:
    if not started.exists():
        started.touch()
        gate.read_text()
        __import__("blixard.moved")
    return "done"
