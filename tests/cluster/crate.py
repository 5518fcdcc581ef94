"""Run ``cargo test`` on the binding, in its cached build directory."""

import fcntl
import os
import sys

from blixard.core.cluster import binding


def run_cargo_test():
    """Return cargo's output. Raises ``NotSupportedHere`` with its last lines if it fails."""
    sources = binding.find_sources()
    cache = binding.find_cache()
    build = binding._BuildDirectory(sources, cache, binding.find_cargo(sources))
    # With the profile and the features of the wheel, the engine is not compiled again.
    command = ["cargo", "test", "--release", "--locked", "--workspace", "--features", "pyo3/extension-module"]
    python = os.path.realpath(sys.executable)  # Another path, such as that of each checkout, would recompile PyO3.
    variables = {"CARGO_TARGET_DIR": str(cache / "target"), "PYO3_PYTHON": python}
    lines = []
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        build.prepare()
        binding.run_build_command(command, build.directory, lines.append, **variables)
    return "".join(lines)
