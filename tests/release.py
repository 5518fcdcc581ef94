"""The release tier: repetitions and matrix cells that `make test-release` runs instead of CI."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase

import pytest

_TEST = re.compile(r"`(tests/[\w/]+\.py(?:::\w+)?)`")

CELLS = {
    "conformance/backends/test_bulk.py": ("test_*[sandbox-command]",),
    "conformance/backends/test_ends.py": (
        "test_a_function_that_waits_for_a_thread_names_it[process-script]",
        "test_a_function_that_waits_for_a_thread_names_it[sandbox-fork]",
    ),
    "conformance/backends/test_granted_directory.py": (
        "test_a_program_leaves_the_directory_*[process-script-*]",
        "test_a_program_leaves_the_directory_*[sandbox-script-*]",
    ),
    "conformance/backends/test_programs.py": (
        "test_a_program_cannot_use_more_memory_*[microvm-script]",
        "test_a_program_cannot_use_more_memory_*[microvm-wasm]",
        "test_a_program_that_runs_too_long_*[microvm-script]",
        "test_a_program_that_runs_too_long_*[microvm-wasm]",
        "test_an_outcome_tells_the_exit_code_*[microvm-command-0]",
        "test_files_can_be_read_and_written_*[microvm-script]",
        "test_home_and_tmpdir_*[microvm-script]",
    ),
    "conformance/backends/test_same_python.py": (
        "test_a_script_s_own_hook_*[microvm-service-*]",
        "test_processes_that_are_left_*[sandbox-fork-*]",
        "test_processes_that_are_left_*[sandbox-warm-script]",
    ),
    "conformance/client/test_client.py": (
        "test_batch_results_*[served directory]",
        "test_files_that_a_job_leaves_*[served directory]",
        "test_a_running_job_is_cancelled_*[served directory]",
    ),
    "conformance/client/test_limits.py": ("test_a_value_of_the_wrong_kind_is_named[embedded-*]",),
    "conformance/sandboxes/test_sandboxes.py": ("test_*[cluster]",),
    "conformance/services/workflows/test_waiting.py": (
        "test_a_replay_reads_*[cluster-*]",
        "test_concurrent_tasks_*[cluster-*]",
        "test_nested_workflows_*[cluster-*]",
        "test_each_child_has_*[cluster]",
        "test_a_random_argument_*[cluster]",
    ),
    "counterparts/test_base_images.py": (
        "test_apt_and_packages_install_*[own]",
        "test_pip_user_site_and_notes[ordinary-*]",
        "test_a_failed_build_says_why[ordinary-*]",
        "test_a_persistent_sandbox_*[ordinary]",
    ),
    "integration/test_sandbox_network.py": (
        "test_an_allowed_host_*[microvm-script]",
        "test_a_slow_program_*[microvm-service]",
        *(
            f"test_{name}_*[{backend}]"
            for name in ("a_slow_program", "connections_do_not_wait", "what_a_job_sends")
            for backend in ("microvm-script", "sandbox-fork", "sandbox-warm")
        ),
    ),
    "integration/test_sandbox_options.py": (
        "test_a_paused_*[embedded]",
        "test_a_port_*[embedded-*]",
        "test_a_deadline_*[embedded]",
        "test_events_*[embedded]",
        "test_one_that_counts_*[embedded]",
        "test_what_*[embedded]",
    ),
    "integration/test_sandboxes.py": (
        "test_a_background_*[embedded]",
        "test_a_place_*[embedded-*]",
        "test_*director*[embedded]",
        "test_output_*[embedded]",
        "test_what_*[embedded]",
    ),
    "integration/test_sdk.py": ("test_whoever_takes_a_result_*[server-minimal]",),
}
"""Cases that count as marked ``release``. CI runs the same scenario on another backend, store or user.

Use a pattern only for a parameter of a shared fixture, where a marker would apply to all of the fixture's tests. ``*``
matches any text.
"""


def is_listed(node_id: str) -> bool:
    """Return whether a pattern in ``CELLS`` matches a test case."""
    path, _, name = node_id.removeprefix("tests/").partition("::")
    return any(fnmatchcase(name, pattern.replace("[", "[[]")) for pattern in CELLS.get(path, ()))


def cells(values: Iterable[object], *, ci: Collection[object]) -> list[object]:
    """Return parameters for a test, of which only those in ``ci`` stay out of the release tier."""
    values = list(values)
    assert all(each in values for each in ci), ci
    return [pytest.param(value, marks=() if value in ci else pytest.mark.release) for value in values]


def find_unchecked_guarantees(index: str, is_release: Mapping[str, bool]) -> list[str]:
    """Return the cases of each test that comes first in a row of the index, but has no case in CI.

    ``index`` is the text of PROMISES.md, and ``is_release`` has the ids of all cases of the collected files.
    """
    cases: dict[str, list[str]] = {}
    for case in is_release:
        path, *_, function = case.partition("[")[0].split("::")
        for name in (path, f"{path}::{function}"):
            cases.setdefault(name, []).append(case)
    first = (cases.get(found[1], []) for row in index.splitlines() if (found := _TEST.search(row)))
    return [case for group in first if all(map(is_release.get, group)) for case in group]
