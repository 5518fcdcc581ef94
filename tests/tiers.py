"""The test tiers: which tests belong to each, and what each needs from the host.

A test belongs to the tier that its marker names, or else to the tier of its path. This module uses only the standard
library, so that ``scripts/test`` can report missing programs before it installs anything.
"""

from __future__ import annotations

import functools
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

DEFAULT = "default"
IS_ROOT = os.geteuid() == 0
OUTER_GUEST_MARKER = Path("/opt/blixard/outer-guest")
"""Exists only in the emulated machine of ``make test-kvm``."""

PACKAGES = {
    "aardvark-dns": "/usr/lib/podman/aardvark-dns",
    "apache2-bin": "apache2",
    "binutils-mingw-w64-x86-64": "x86_64-w64-mingw32-ld",
    "bubblewrap": "bwrap",
    "busybox-static": "busybox",
    "caddy": "caddy",
    "catatonit": "catatonit",
    "chromium": "chromium",
    "curl": "curl",
    "debian-archive-keyring": "/usr/share/keyrings/debian-archive-keyring.gpg",
    "default-jre-headless": "/usr/bin/java",
    "docker-registry": "docker-registry",
    "e2fsprogs": "mke2fs",
    "fakeroot": "fakeroot",
    "fish": "fish",
    "git": "git",
    "haproxy": "haproxy",
    "iproute2": "ip",
    "iptables": "iptables",
    "linux-libc-dev": "/usr/include/asm-generic/unistd.h",
    "mmdebstrap": "mmdebstrap",
    "netavark": "/usr/lib/podman/netavark",
    "nftables": "nft",
    "nginx-light": "nginx",
    "nodejs": "/usr/bin/node",
    "openssh-client": "ssh-agent",
    "podman": "podman",
    "procps": "ps",
    "qemu-system-x86": "qemu-system-x86_64",
    "runc": "runc",
    "skopeo": "skopeo",
    "strace": "strace",
    "systemd": "systemd-analyze",
    "uidmap": "newuidmap",
    "umoci": "umoci",
    "wine": "wine",
    "wine64": "/usr/lib/wine/wine64",
    "zsh": "zsh",
}
"""Debian packages, each with a program or file that shows that it is installed."""
_VM_PACKAGES = ("qemu-system-x86", "bubblewrap", "mmdebstrap", "e2fsprogs", "debian-archive-keyring", "procps")


@dataclass(frozen=True)
class Tier:
    description: str
    paths: tuple[str, ...] = ()
    """Folders and files below ``tests/`` whose unmarked tests belong to the tier. The longest match wins."""
    marked_in: tuple[str, ...] = ()
    """Other folders and files that may use the tier's marker. Collecting all files for every tier would take minutes.
    """
    packages: tuple[str, ...] = ()
    prepare: tuple[str, ...] = ()
    """Modules to run first. They fill caches, which would take longer than the timeout of a test."""
    needs_cargo: bool = False
    needs_root: bool = False
    needs_outer_guest: bool = False
    """Nested emulation is slow and can hang, so CI leaves such a tier out."""


_WASM, _VM, _BINDING = "tests.integration.wasm_rig", "tests.vm.leaser", "blixard.core.cluster.binding"
_PREVIOUS = "tests.support.previous_release"
_MAIN_JOB = ("backup", "cli", "docs", "embedded", "sandbox_escape", "sdk", "serve", "wasm_backend")
_TOO_SLOW_FOR_DEFAULT = (
    *(f"conformance/backends/test_{name}.py" for name in ("bulk", "interrupts", "parallel_functions", "same_python")),
    *(f"conformance/services/test_{name}.py" for name in ("claim_cost", "claim_order", "cost")),
    *(f"conformance/services/test_{name}.py" for name in ("graph_model", "limits_model", "model")),
    "conformance/services/workflows/test_differential.py",
    "conformance/client/test_limits.py",
    *(f"dashboard/test_{name}.py" for name in ("empty_pages", "graph", "long_runs")),
    *(f"unit/cli/test_{name}.py" for name in ("every_flag", "startup")),
    "unit/core/cluster/test_ready_wheels.py",
    "unit/core/storage/test_rescue.py",
    *(f"unit/execution/backends/test_{name}.py" for name in ("executor_kills", "pipeline")),
    "unit/execution/vm/test_router_model.py",
    "unit/execution/vm/image/test_guest_code.py",
    *(f"unit/execution/worker/test_{name}.py" for name in ("child", "prefork")),
    "unit/sandboxes/test_fleet_model.py",
    *(f"unit/sdk/test_{name}.py" for name in ("every_option", "library_values", "workflow")),
    "unit/server/api/test_identity_provider.py",
)
"""Random models, exhaustive tables and tests that start many processes. ``make test`` should take five minutes."""

END_TO_END = {
    "integration/test_cli.py": (
        "test_a_function_runs_with_its_imports_and_prints_its_result",
        "test_a_map_killed_half_way_carries_on",
        "test_a_script_passes_on_its_output_and_exit_code",
        "test_ctrl_c_cancels_the_job_and_waits_for_it",
        "test_map_files_reach_their_jobs_in_the_sandbox",
    ),
    "integration/test_embedded.py": ("test_a_command_and_a_wasm_function",),
    "integration/test_sandbox_escape.py": ("test_every_way_out_is_closed", "test_the_attacks_can_see_an_escape"),
    "integration/test_serve.py": (
        "test_a_server_answers_on_its_port_and_on_a_private_socket",
        "test_an_address_that_others_reach_needs_a_token_first",
    ),
    "integration/test_wasm_backend.py": (
        "test_a_command_writes_and_ends",
        "test_an_endless_guest_is_ended_by_its_timeout",
        "test_memory_stops_growing_at_the_limit",
    ),
    "unit/execution/backends/test_process.py": (
        "test_a_crash_runs_no_job_twice_and_none_never",
        "test_the_death_of_a_supervisor_ends_its_job_as_lost",
    ),
}
"""The only tests of these files that are in the default tier. The others are in the integration tier."""

REPETITIONS = {
    "conformance/backends/test_ends.py": ("test_a_function_that_waits_for_a_thread_names_it",),
    "conformance/backends/test_functions.py": (
        "test_many_jobs_all_come_back_with_their_own_result",
        "test_much_native_output_does_not_stall_while_quick_jobs_of_the_same_code_wait",
        "test_no_descriptor_is_left_after_many_jobs",
    ),
    "conformance/backends/test_granted_directory.py": (
        "test_a_database_is_sound_after_a_timeout_in_the_midst_of_an_update",
        "test_a_program_leaves_the_directory_as_it_does_without_a_job",
    ),
    "conformance/client/test_client.py": (
        "test_a_running_job_is_cancelled_and_a_wait_can_end_before",
        "test_batch_results_come_as_jobs_end",
        "test_files_that_a_job_leaves_are_there_when_it_has_ended",
    ),
    "conformance/client/test_events.py": ("test_a_follower_goes_on_over_restarts_and_gets_each_event_once",),
    "conformance/client/test_schedules.py": ("test_a_server_fires_ticks_on_time",),
    "conformance/services/workflows/test_reported.py": ("test_missed_ticks_run_and_retry_in_order",),
    "conformance/services/workflows/test_waiting.py": (
        "test_a_replay_reads_its_children_in_pages_and_submits_nothing",
    ),
    "conformance/storage/test_logs.py": ("test_many_attempts_at_once_are_kept_apart",),
    "integration/test_backup.py": (
        "test_a_damaged_backup_is_told_and_not_restored",
        "test_the_commands_say_what_is_wrong_and_end_with_one",
    ),
    "integration/test_sdk.py": (
        "test_a_map_of_large_arguments",
        "test_a_map_of_thousands",
        "test_many_apps_at_once",
        "test_no_thread_is_left_when_an_app_is_closed",
        "test_two_apps_share_a_directory",
        "test_whoever_takes_a_result_is_warned_once_of_each_file_that_is_lost",
        "test_why_tells_of_labels_that_nobody_has",
    ),
    "unit/cli/test_aliases.py": ("test_help_examples_parse_and_grant_the_network_if_they_need_it",),
    "unit/cli/test_care.py": ("test_every_command_has_help_with_an_example",),
    "unit/cli/test_completion.py": ("test_completion_uses_the_namespace",),
    "unit/cli/test_map.py": ("test_a_hundred_thousand_inputs_take_next_to_no_memory",),
    "unit/cli/test_namespace.py": ("test_a_quota_is_set_shown_and_removed",),
    "unit/cli/test_top.py": ("test_a_key_ends_it_and_leaves_the_terminal_as_it_was",),
    "unit/client/test_direct.py": (
        "test_signal_handlers_that_use_the_client_never_hold_up_the_call_that_they_interrupt",
    ),
    "unit/core/services/test_maintenance.py": ("test_a_pass_that_has_more_to_do_goes_on_at_once",),
    "unit/core/storage/test_busy_objects.py": (
        "test_a_blob_is_read_to_its_end_however_often_a_request_runs_out_of_time",
    ),
    "unit/core/storage/test_local_files.py": (
        "test_an_object_store_that_does_not_answer_is_unavailable_to_whoever_lists",
    ),
    "unit/execution/backends/test_package_index.py": ("test_an_index_needs_its_hosts_and_one_on_the_disk_none",),
    "unit/execution/backends/test_plain_jobs.py": (
        "test_a_job_binds_sockets_in_its_temporary_directory_however_deep_that_lies",
    ),
    "unit/execution/backends/test_probes.py": ("test_a_host_that_was_busy_once_is_asked_again",),
    "unit/execution/backends/test_slots.py": ("test_backends_that_share_one_slot_run_one_job_at_a_time",),
    "unit/execution/backends/wasm/test_preparation.py": ("test_clear_removes_what_is_nested_beyond_any_path",),
    "unit/execution/images/test_layers.py": ("test_no_entry_ever_lands_outside_the_target",),
    "unit/execution/vm/guest/test_room.py": ("test_files_that_a_job_is_given_take_nothing_of_what_it_may_write",),
    "unit/execution/vm/hypervisor/test_firecracker.py": ("test_known_faults_of_a_version_are_avoided",),
    "unit/execution/vm/hypervisor/test_idleness.py": ("test_a_busy_process_is_waited_for",),
    "unit/execution/vm/image/test_spec.py": (
        "test_the_guests_packages_are_inputs_of_the_root_and_our_code_is_one_of_the_image",
    ),
    "unit/execution/vm/test_manager.py": (
        "test_a_slow_snapshot_is_not_disturbed",
        "test_under_random_faults_every_lease_ends_and_nothing_leaks",
    ),
    "unit/protocol/test_plain_http.py": ("test_a_large_body_may_take_longer_than_a_wait",),
    "unit/sandboxes/test_checkpoints.py": ("test_skipping_files_gives_the_same_checkpoint_as_reading_all",),
    "unit/sdk/test_collecting.py": ("test_more_jobs_than_a_request_can_name_are_waited_for",),
    "unit/server/api/test_namespaces.py": ("test_a_removal_that_breaks_off_at_any_write_is_finished_by_the_next",),
    "unit/test_tiers.py": ("test_a_skipped_test_fails_in_ci_only", "test_guarantees_stay_in_ci"),
    "unit/test_waiting.py": ("test_seeds_are_fixed_unless_the_environment_chooses_one",),
    "unit/testing/test_inline.py": (
        "test_nothing_is_left_and_the_app_is_what_it_was",
        "test_tests_of_several_processes_may_run_in_one_directory",
    ),
}
"""Tests of the integration tier in files of the default tier.

They repeat a rule at scale, with more inputs or in real processes, or they wait for seconds.
"""

TIERS = {
    "check": Tier("project rules and type checks of the SDK", ("unit/test_house.py", "typing")),
    DEFAULT: Tier(
        "unit tests, conformance suites and the main job end to end",
        ("", *(f"integration/test_{name}.py" for name in _MAIN_JOB)),
    ),
    "integration": Tier(
        "all other programs, the examples in the docs, and earlier releases",
        ("integration", "year", "conformance/sandboxes", *_TOO_SLOW_FOR_DEFAULT),
        marked_in=("conformance", "integration", "unit"),
        packages=("git", "iproute2", "linux-libc-dev", "procps", "strace", "systemd"),
        prepare=(_WASM, _PREVIOUS, "tests.support.bytecode"),
    ),
    "browser": Tier("the dashboard in Chromium", marked_in=("dashboard",), packages=("chromium",)),
    "vm": Tier(
        "virtual machines",
        ("vm", "unit/execution/vm/image/test_ext4.py"),
        marked_in=(
            "conformance/backends",
            "conformance/hypervisor",
            "conformance/sandboxes",
            "integration",
            "unit/execution/vm",
        ),
        packages=_VM_PACKAGES if IS_ROOT else (*_VM_PACKAGES, "fakeroot", "uidmap"),
        prepare=(_WASM, _VM),
    ),
    "kvm": Tier(
        "QEMU and Firecracker with KVM, and the systemd units, inside an emulated machine",
        ("kvm",),
        marked_in=("conformance/hypervisor", "vm/test_hypervisor_faults.py"),
        needs_outer_guest=True,
    ),
    "cluster": Tier(
        "clusters and their replicated store",
        ("cluster", "unit/test_node_directory.py", "unit/core/cluster/test_founding.py"),
        marked_in=(
            "conformance/sandboxes",
            "conformance/services",
            "dashboard/test_actions.py",
            "conformance/storage",
            "integration",
            "unit/cli",
            "unit/core/cluster",
        ),
        packages=("chromium", "iproute2", "nftables", *_VM_PACKAGES),
        prepare=(_BINDING, _PREVIOUS, _VM),
        needs_cargo=True,
        needs_root=True,
    ),
    "faults": Tier(
        "servers and workers that are killed or paused, and two teams on one server",
        ("faults", "team"),
        prepare=(_PREVIOUS,),
    ),
    "alone": Tier(
        "tests that need idle cores: a cluster under full load, CPU shares and latencies",
        ("cluster/jobs/test_job_faults.py",),
        marked_in=(
            "conformance/backends/test_nice.py",
            "faults/test_long_runs.py",
            "integration/test_embedded.py",
            "unit/cli/test_care.py",
        ),
        packages=("iproute2", "nftables"),
        prepare=(_WASM, _BINDING),
        needs_cargo=True,
        needs_root=True,
    ),
    "counterparts": Tier(
        "third-party clients, proxies, stores and libraries",
        ("counterparts",),
        packages=(
            *("apache2-bin", "caddy", "chromium", "curl", "default-jre-headless", "git", "haproxy", "nginx-light"),
            *("fish", "nodejs", "openssh-client", "zsh"),
            *("busybox-static", "debian-archive-keyring", "docker-registry", "mmdebstrap", "skopeo", "uidmap", "umoci"),
            *(name for name in _VM_PACKAGES if name not in ("debian-archive-keyring", "mmdebstrap")),
        ),
        prepare=(_BINDING, "tests.counterparts.install"),
        needs_cargo=True,
    ),
    "soak": Tier(
        "applications on an aged cluster, through an upgrade, deploys and kills",
        ("counterparts/soak",),
        packages=("git",),
        prepare=(_BINDING, "tests.counterparts.soak.environments"),
        needs_cargo=True,
    ),
    "deploy": Tier(
        "the image, the Compose file, the Helm chart, the security profiles and the Windows client",
        ("counterparts/deploy",),
        packages=(
            *("aardvark-dns", "catatonit", "iproute2", "iptables", "netavark", "podman", "runc"),
            *("binutils-mingw-w64-x86-64", "qemu-system-x86", "wine", "wine64"),
            *("curl", "debian-archive-keyring", "git", "mmdebstrap"),
        ),
        prepare=(_BINDING, "tests.counterparts.deploy.image"),
        needs_cargo=True,
        needs_root=True,
    ),
    "engines": Tier(
        "the Compose file on Docker Engine and the chart's pods on a kubelet, inside an emulated machine",
        ("counterparts/engines",),
        packages=("catatonit", "git", "iproute2", "netavark", "podman", "runc", *_VM_PACKAGES),
        prepare=("tests.counterparts.engines.disks",),
        needs_root=True,
    ),
}


def _is_within(path: str, parent: str) -> bool:
    return parent in {"", path} or path.startswith(f"{parent}/")


@functools.cache
def tier_of_path(path: str) -> str:
    """Return the tier of the unmarked tests in a file, given relative to ``tests/``."""
    return max((len(each), name) for name, tier in TIERS.items() for each in tier.paths if _is_within(path, each))[1]


def collects(name: str, path: str) -> bool:
    """Return whether a run of the tier imports this file."""
    own = tier_of_path(path)
    is_importable = not TIERS[own].needs_cargo  # otherwise it may import the cluster's binding
    return own == name or (is_importable and any(_is_within(path, each) for each in TIERS[name].marked_in))


def tier_of_test(path: str, markers: set[str]) -> str:
    """Return the one tier of a test. Raises ``ValueError`` if that is ambiguous, or if the tier would not run it."""
    marked = markers & TIERS.keys()
    if "alone" in marked:
        marked = {"alone"}
    elif len(marked) > 1:
        marked -= {"integration", "browser"}  # the other tier covers these requirements
    if len(marked) > 1:
        raise ValueError(f"is marked for several tiers: {', '.join(sorted(marked))}")
    name = marked.pop() if marked else tier_of_path(path)
    if not collects(name, path):
        raise ValueError(
            f"is marked {name}, but that tier does not collect its file: extend marked_in in tests/tiers.py"
        )
    return name


def is_repetition(path: str, function: str) -> bool:
    """Return whether a test function moves from the default tier to the integration tier."""
    if path in END_TO_END:
        return function not in END_TO_END[path]
    return function in REPETITIONS.get(path, ())


def missing_packages(name: str) -> list[str]:
    """Return the Debian packages that the tier needs and this host lacks."""
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    found = {package: PACKAGES[package] for package in TIERS[name].packages}
    return [
        package
        for package, file in found.items()
        if not (Path(file).exists() if file.startswith("/") else shutil.which(file, path=path))
    ]


def unmet_requirements(name: str) -> list[str]:
    """Return what the tier lacks on this host, each with the way to get it."""
    unmet = []
    if packages := missing_packages(name):
        unmet.append(f"the Debian packages {', '.join(packages)}: run `sudo make setup-host TIERS={name}`")
    if TIERS[name].needs_cargo and not shutil.which("cargo"):
        unmet.append("cargo, to build the cluster's store: install Rust, see https://rustup.rs")
    if name in {"counterparts", "deploy", "engines"} and not shutil.which("micromamba"):
        unmet.append("micromamba, to install packages of conda-forge: see https://mamba.readthedocs.io")
    if name in {"deploy", "engines"} and not Path("/sys/fs/cgroup/memory").is_dir():
        unmet.append("cgroup v1, to give Podman a subtree: boot with systemd.unified_cgroup_hierarchy=0")
    if TIERS[name].needs_root and not IS_ROOT:
        unmet.append("root, to create network namespaces and firewall rules: run it as root")
    if TIERS[name].needs_outer_guest and not OUTER_GUEST_MARKER.exists():
        unmet.append("its own emulated machine: run `make test-kvm`")
    return unmet
