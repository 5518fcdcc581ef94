"""A container's limits, its security profiles, and the advice on installing them."""

import json
import os
import sys

import pytest

from blixard.execution.backends.sandbox import probe, profiles
from blixard.execution.backends.sandbox.cgroups import Hierarchy, find_capacity, new_group_name, remove_stale
from blixard.execution.backends.sandbox.syscalls import DENIED, RULES, UNREADABLE

HOST_MEMORY = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize(
    ("controllers", "files", "expected"),
    [
        ("", {"pod/own/cpu.max": "max 100000", "pod/own/memory.max": "max"}, (3, HOST_MEMORY)),
        ("", {"pod/own/cpu.max": "50000 100000", "pod/own/memory.max": "900", "pod/memory.max": "700"}, (0.5, 700)),
        ("", {"cpu.max": "800000 100000", "../memory.max": "1"}, (3, HOST_MEMORY)),
        ("cpu,cpuacct", {"cpu.cfs_quota_us": "150000", "cpu.cfs_period_us": "100000"}, (1.5, HOST_MEMORY)),
        ("cpu", {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000"}, (3, HOST_MEMORY)),
        ("memory", {"memory.limit_in_bytes": str(2**63), "pod/own/memory.limit_in_bytes": "700"}, (3, 700)),
    ],
)
def test_capacity(controllers, files, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2, 4})
    kind, mount = "cgroup" if controllers else "cgroup2", tmp_path / "mount"
    (tmp_path / "cgroup").write_text(f"0:{controllers}:/pod/own\n")
    (tmp_path / "mountinfo").write_text(f"1 0 0:1 / {mount} ro - {kind} cgroup rw,{controllers}\n")
    for name, text in files.items():
        (mount / name).parent.mkdir(parents=True, exist_ok=True)
        (mount / name).write_text(f"{text}\n")
    assert find_capacity(tmp_path) == expected


def test_idle_cgroups_of_other_containers_are_kept(tmp_path):
    living, foreign = new_group_name(), "blixard-99999999-ns1-0a"
    for name in (living, foreign, living.replace(str(os.getpid()), "99999999", 1), "blixard-99999999-0a"):
        (tmp_path / name).mkdir()
    remove_stale((Hierarchy(tmp_path, ("pids",), 1),))
    assert {path.name for path in tmp_path.iterdir()} == {living, foreign}


def test_seccomp_profile_adds_only_calls_that_jobs_lose():
    profile = json.loads(profiles.seccomp_profile())
    allowed = {name for rule in profile["syscalls"] for name in rule["names"]}
    assert profile["defaultAction"] == "SCMP_ACT_ERRNO"
    assert allowed & {*DENIED, *UNREADABLE} <= {*profiles.SANDBOX_CALLS} <= {rule.name for rule in RULES}


def test_apparmor_profile_names_this_installation(monkeypatch):
    monkeypatch.setattr(profiles, "find_engine", lambda: None)
    monkeypatch.setattr(sys, "executable", "/opt/a b*/bin/python")
    assert r'"/{opt/a b\*/bin/python,opt/a b\*/bin/blixard}"' in profiles.apparmor_profile()


@pytest.mark.parametrize("label", ["", "runtime-default (enforce)"])
@pytest.mark.parametrize(
    ("engine", "option"),
    [("docker", "systempaths=unconfined"), ("podman", "unmask=/proc/*"), ("kubernetes", "procMount: Unmasked")],
)
def test_fix_fits_the_engine(engine, option, label, monkeypatch):
    monkeypatch.setattr(profiles, "find_engine", lambda: engine)
    monkeypatch.setattr(probe, "_read_profile", lambda: label)
    monkeypatch.setattr(probe, "_is_set", lambda *_: False)
    fix = probe.suggest_fix("sethostname: Operation not permitted")
    assert (option in fix, "--profile seccomp" in fix, "blixard-worker" in fix) == (True, True, bool(label))
    assert ("/etc/apparmor.d/blixard-worker" in fix) == bool(label)
