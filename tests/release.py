"""The release tier: repetitions and matrix cells that `make test-release` runs instead of CI."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase

import pytest

_TEST = re.compile(r"`(tests/[\w/]+\.py(?:::\w+)?)`")

CELLS = {
    "cluster/test_failover.py": ("test_each_tick_becomes_one_job_*[killed]",),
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
    ),
    "conformance/backends/test_same_python.py": (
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
    "counterparts/test_libraries.py": ("test_a_library_behaves_as_in_plain_python[numpy]",),
    "counterparts/test_object_store.py": ("test_a_bucket_that_cannot_be_used_*[AWS_ACCESS_KEY_ID-*]",),
    "counterparts/test_uv_differential.py": ("test_same_as_uv[flat]",),
    "counterparts/test_webhook_senders.py": ("test_a_message_that_*[gitlab]",),
    "faults/test_pauses.py": ("test_a_worker_paused_beyond_*[worker and jobs]",),
    "faults/test_scale.py": ("test_a_long_map_stays_small[--standard-*]", "test_a_long_map_stays_small[--served-*]"),
    "faults/test_workflow_kills.py": (
        "test_a_kill_while_the_workflow_runs[before *-worker]",
        "test_a_kill_while_the_workflow_runs[between *-worker]",
    ),
    "integration/test_changed_installation.py": ("test_jobs_use_the_new_version_*[fork]",),
    "integration/test_damage.py": ("test_a_lost_database_is_refused_*[emptied]",),
    "integration/test_embedded.py": ("test_it_goes_on_by_itself_when_the_server_*[15]",),
    "integration/test_examples.py": (
        "test_an_example_prints_*[executor.py]",
        "test_an_example_prints_*[failures.py]",
        "test_an_example_prints_*[grader.py]",
        "test_an_example_prints_*[in_a_loop.py]",
        "test_an_example_prints_*[lively.py]",
    ),
    "integration/test_interpreter_places.py": ("test_a_program_may_find_blixard_*[False]",),
    "integration/test_job_shell.py": ("test_a_shell_where_the_failed_job_ran[standard-target2]",),
    "integration/test_mcp.py": ("test_ctrl_c_ends_it_*[run_command]",),
    "integration/test_niced_worker.py": ("test_the_jobs_of_a_niced_worker_give_way[script-minimal]",),
    "integration/test_pipelines.py": ("test_a_pipeline_runs_at_each_level[inline]",),
    "integration/test_sandbox_network.py": (
        "test_an_allowed_host_*[microvm-script]",
        "test_a_slow_program_*[microvm-script]",
        "test_connections_do_not_wait_*[microvm-script]",
        "test_what_a_job_sends_*[microvm-script]",
    ),
    "integration/test_sandbox_unprivileged.py": ("test_what_jobs_share_*[test_sandbox_libraries.py]",),
    "integration/test_sandboxes_outlive_server.py": ("test_what_runs_goes_on_*[run_command]",),
    "integration/test_sdk_restart.py": ("test_what_waits_goes_on_*[15]",),
    "unit/sandboxes/test_checkpoints.py": ("test_skipping_files_*[tmpfs]",),
    "vm/test_microvm_backend.py": ("test_an_interrupt_ends_every_process_*[kill]",),
}
"""Cases that count as marked ``release``. CI runs the same scenario on another backend, store, signal or input.

Unlike a marker, a pattern can select one combination of a test and the parameters of its fixtures. ``*`` matches any
text.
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
