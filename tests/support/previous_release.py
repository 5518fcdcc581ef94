"""Earlier releases, installed from Git's history into the tests' cache. Run this module to install them.

Each function defaults to the previous release. A test of what an older release has stored names its version.
"""

from __future__ import annotations

import functools
from pathlib import Path

from tests.support.environments import install_commit

VERSION = "0.10.0"
COMMITS = {
    "0.3.0": "51a4de89",
    "0.4.0": "28c0cfa2",
    "0.5.0": "fcdd1266",
    "0.6.0": "70d20e51",
    "0.7.0": "4351ae3f",
    "0.8.0": "f583a549",
    "0.9.0": "8bdb4b43",
    "0.10.0": "e8a7f789",
}


@functools.cache
def venv(version: str = VERSION) -> Path:
    """Return the release's virtual environment. Tests share it, so they must not modify it."""
    return install_commit(COMMITS[version])


def python(version: str = VERSION) -> Path:
    return venv(version) / "bin/python"


def blixard(version: str = VERSION) -> Path:
    return venv(version) / "bin/blixard"


if __name__ == "__main__":
    for each in COMMITS:
        venv(each)
