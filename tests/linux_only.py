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
    "unit/cli/test_image.py",
    "unit/client/test_direct.py",
    "unit/client/test_starting_server.py",
    "unit/core/cluster",
    "unit/execution/backends/sandbox",
    "unit/execution/backends/test_early_zygote.py",
    "unit/execution/backends/test_linux.py",
    "unit/execution/backends/test_memory_guard.py",
    "unit/execution/backends/test_without_pidfds.py",
    "unit/execution/backends/wasm",
    "unit/execution/images",
    "unit/execution/vm",
    "unit/sandboxes",
    "unit/server/api/test_time_slice.py",
    "unit/server/e2b",
    "unit/system/test_local_peers.py",
)
SKIPPED = {
    "PostgreSQL in a user namespace": ("counterparts/test_django.py::TestWagtail",),
    "20,000 calls, each of which is slow on the imitation": (
        "unit/execution/backends/test_process.py::*its_share_of_calls",
    ),
    "limits on memory and CPUs": (
        "unit/execution/backends/test_bundle_copy.py::*clean_code*once",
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
        "unit/core/storage/test_filesystem.py::test_this_machines_own",
        "unit/core/storage/test_local_files.py::test_a_blob_and_its_name",
        "unit/core/storage/test_sqlite.py::test_an_open_that_is_cancelled",
        "conformance/backends/test_nice.py",
        "conformance/backends/*meddles_with_our_channel*huge",
        "conformance/backends/*threads_left_by_a_function",
        "unit/execution/backends/test_process.py::*supervisors_hold_the_session",
    ),
    "a sandboxed child job": (
        "integration/test_installed_apps.py::*installed_and_sandboxed",
        "counterparts/test_django.py::test_example",
    ),
    "clusters and VMs": (
        "unit/cli/test_care.py::test_doctor_says_what_works",
        "unit/cli/test_cluster.py::test_a_cluster_of_two",
        "unit/cli/test_cluster.py::test_commands_about_this_machine",
        "unit/cli/test_cluster.py::test_what_is_no_token",
        "unit/cli/test_doctor.py::test_vm_jobs",
    ),
    "file names that are not UTF-8, which APFS refuses": (
        "unit/execution/backends/test_access.py::test_a_name_that_is_not_utf8",
        "unit/execution/worker/test_artifacts.py::test_a_name_that_nobody_can_read",
    ),
    "more than 256 open files": ("conformance/backends/*meddles_with_our_channel*descriptors",),
    "ps, which the imitation lacks": ("unit/cli/test_care.py::test_completion_can_be_shown",),
    "a container's user without a home": ("unit/config/test_app_config.py::test_a_user_without_a_home",),
    "glibc's allocator": (
        "unit/system/test_garbage.py::test_a_thread_keeps_no_large_block",
        "unit/system/test_garbage.py::test_free_memory_is_returned",
    ),
    "/dev/full": (
        "unit/core/storage/test_busy_objects.py::test_a_full_directory",
        "unit/test_telemetry.py::test_messages_for_a_full_disk",
    ),
    "its own system calls": (
        "unit/cli/test_copies.py::test_nothing_is_said_about_files",
        "unit/core/services/test_store_id.py::test_a_reused_inode",
        "unit/execution/backends/test_packets.py::test_a_file_that_is_no_memory",
        "unit/execution/backends/test_placeholders.py::test_a_link_[wt]",
        "unit/execution/backends/test_placeholders.py::test_no_link_leads",
        "unit/execution/backends/test_readiness.py::*-packets",
        "unit/execution/backends/test_workspace.py::test_a_watch_costs",
        "unit/protocol/test_tcp_options.py::test_an_upload_to_a_frozen_server",
        "unit/protocol/test_tcp_options.py::test_each_request_sets",
        "unit/protocol/test_tcp_options.py::test_unsent_data_is_limited_without",
    ),
    "running as another user": ("unit/server/mcp/test_copying.py::test_read_only_directories",),
    "placeholders that jobs can lock, and that no race leaves behind": (
        "unit/execution/backends/test_placeholders.py::test_jobs_lock_files",
        "unit/execution/backends/test_placeholders.py::test_jobs_that_come_and_go",
    ),
    "Wasm": (
        "integration/test_embedded.py::*wasm",
        "conformance/backends/*[[]*wasm-*",
    ),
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
