"""A pytest plugin that leaves out the tests of Linux's own features on macOS. It does nothing on Linux.

The lists cover the default tier and the suites that the release tier repeats on the imitation.
``without_sandboxes.py`` skips the other tests that need a sandbox.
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
    "unit/execution/backends/test_without_pidfds.py",
    "unit/execution/backends/wasm",
    "unit/execution/images",
    "unit/execution/vm",
    "unit/sandboxes",
    "unit/server/e2b",
)
SKIPPED = {
    "PostgreSQL in a user namespace": ("counterparts/test_django.py::TestWagtail",),
    "a dashboard without a token": ("counterparts/test_django.py::*test_outbox_is_visible",),
    "20,000 calls, each of which is slow on the imitation": (
        "unit/execution/backends/test_process.py::*its_share_of_calls",
    ),
    "limits on memory and CPUs": (
        "conformance/backends/*memory*its_limit",
        "unit/execution/backends/test_process.py::*with_a_memory_limit",
        "unit/execution/backends/test_process.py::*with_cpus",
    ),
    "killing daemons": ("counterparts/test_celery_native.py::test_subprocesses_end_with_their_task",),
    "jobs that die with their zygote": (
        "unit/execution/backends/test_process.py::*death_of_the_zygote",
        "unit/execution/backends/test_process.py::*no_zygote_can_replace",
    ),
    "the logs of Celery's prefork pool": ("counterparts/test_celery_native.py::test_job_has_outcome_and_log",),
    "the test's own use of /proc, prctl or memfds": (
        "conformance/backends/test_nice.py",
        "conformance/backends/*meddles_with_our_channel*huge",
        "conformance/backends/*threads_left_by_a_function",
        "unit/execution/backends/test_process.py::*supervisors_hold_the_session",
    ),
    "a sandboxed child job": ("integration/test_installed_apps.py::*installed_and_sandboxed",),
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
