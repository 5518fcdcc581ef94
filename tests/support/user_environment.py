"""The environment variables for programs that a test starts as a user would."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def users_environment(home: Path) -> dict[str, str]:
    """Return the environment of a user who has set nothing, but whose jobs live below ``home``."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("BLIXARD_", "CONFIG_FILE"))}
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    return kept | {
        "PATH": path,
        "HOME": str(home),
        "BLIXARD_STORAGE__DATA_DIR": str(home / "data"),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
