"""A pytest plugin that leaves out the tests of Linux's own features on macOS. It does nothing on Linux.

The lists cover the default tier. ``without_sandboxes.py`` skips the other tests that need a sandbox.
"""

from __future__ import annotations

import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
NOT_COLLECTED = (
    "conformance/hypervisor",
    "integration/test_sandbox_escape.py",
    "integration/test_wasm_backend.py",
    "unit/core/cluster",
    "unit/execution/backends/sandbox",
    "unit/execution/backends/wasm",
    "unit/execution/images",
    "unit/execution/vm",
    "unit/sandboxes",
    "unit/server/e2b",
)
SKIPPED = {
    "Wasm": ("conformance/backends/*[[]*wasm-*",),
}
"""What tests need, with patterns for the start of their ids."""


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    if sys.platform != "linux" and any(collection_path == TESTS / path for path in NOT_COLLECTED):
        return True
    return None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if sys.platform == "linux":
        return
    for item in items:
        for feature, patterns in SKIPPED.items():
            if any(fnmatchcase(item.nodeid, f"tests/{pattern}*") for pattern in patterns):
                item.add_marker(pytest.mark.skip(reason=f"needs Linux for {feature}"))


def pytest_report_header() -> list[str]:
    return [] if sys.platform == "linux" else ["tests/linux_only.py leaves out the tests that need Linux"]
