"""``python -m tests.support.macos.check_types`` runs ``mypy --platform darwin`` on the modules that run on macOS."""

import os
import sys

LINUX_ONLY = (
    "execution/backends/installed/forking/(orphans|template).py",
    "execution/backends/linux.py",
    "execution/backends/sandbox/",
    "execution/backends/wasm/",
    "execution/backends/zygote/(libraries|sandbox_pool|sandboxes).py",
    "execution/vm/",
    "sandboxes/",
)

if __name__ == "__main__":
    options = ["--platform=darwin", "--follow-imports=silent", "--cache-dir=.mypy_cache/darwin"]
    excluded = [f"--exclude=^src/blixard/{pattern}" for pattern in LINUX_ONLY]
    os.execv(sys.executable, [sys.executable, "-m", "mypy", *options, *excluded])
