"""The previous release, installed from Git's history into the tests' cache. Run this module to install it."""

from __future__ import annotations

import functools
from pathlib import Path

from tests.support.environments import install_commit

VERSION = "0.3.0"
COMMIT = "51a4de89"


@functools.cache
def venv() -> Path:
    """Return the release's virtual environment. Tests share it, so they must not modify it."""
    return install_commit(COMMIT)


def python() -> Path:
    return venv() / "bin/python"


def blixard() -> Path:
    return venv() / "bin/blixard"


if __name__ == "__main__":
    venv()
