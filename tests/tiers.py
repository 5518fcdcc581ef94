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
    "faketime": "faketime",
    "fish": "fish",
    "git": "git",
    "haproxy": "haproxy",
    "iproute2": "ip",
    "iptables": "iptables",
    "libreoffice-calc-nogui": "/usr/lib/libreoffice/program/libsclo.so",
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

TIERS = {
    "check": Tier("project rules and type checks of the SDK", ("unit/test_house.py", "typing")),
    DEFAULT: Tier(
        "unit tests, conformance suites and the main job end to end",
        ("",),
        marked_in=(*(f"integration/test_{name}.py" for name in _MAIN_JOB), "integration/interruptions"),
    ),
    "integration": Tier(
        "all other programs, the examples in the docs, and earlier releases",
        ("integration", "year", "conformance/sandboxes"),
        marked_in=("conformance", "dashboard", "integration", "unit"),
        packages=("bubblewrap", "git", "iproute2", "linux-libc-dev", "procps", "strace", "systemd"),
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
        packages=("chromium", "iproute2", "nftables", "strace", *_VM_PACKAGES),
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
        ("cluster/jobs/test_job_faults.py", "cluster/jobs/test_lost_disks.py", "cluster/test_bad_disks.py"),
        marked_in=(
            "conformance/backends/test_nice.py",
            "faults/test_long_runs.py",
            "integration/test_embedded.py",
            "unit/cli/test_care.py",
        ),
        packages=("iproute2", "nftables", "strace"),
        prepare=(_WASM, _BINDING, _PREVIOUS),
        needs_cargo=True,
        needs_root=True,
    ),
    "counterparts": Tier(
        "third-party clients, proxies, stores and libraries",
        ("counterparts",),
        packages=(
            *("apache2-bin", "caddy", "chromium", "curl", "default-jre-headless", "git", "haproxy", "nginx-light"),
            *("faketime", "fish", "iproute2", "libreoffice-calc-nogui", "nftables", "nodejs", "openssh-client", "zsh"),
            *("busybox-static", "debian-archive-keyring", "docker-registry", "mmdebstrap", "skopeo", "uidmap", "umoci"),
            *(name for name in _VM_PACKAGES if name not in ("debian-archive-keyring", "mmdebstrap")),
        ),
        prepare=(_BINDING, "tests.counterparts.install"),
        needs_cargo=True,
    ),
    "soak": Tier(
        "applications on an aged cluster, through an upgrade, deploys, kills and silent faults",
        ("counterparts/soak",),
        packages=("git", "iproute2", "nftables"),
        prepare=(_BINDING, "tests.counterparts.soak.environments"),
        needs_cargo=True,
        needs_root=True,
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


def is_within(path: str, parent: str) -> bool:
    return parent in {"", path} or path.startswith(f"{parent}/")


@functools.cache
def tier_of_path(path: str) -> str:
    """Return the tier of the unmarked tests in a file, given relative to ``tests/``."""
    return max((len(each), name) for name, tier in TIERS.items() for each in tier.paths if is_within(path, each))[1]


def collects(name: str, path: str) -> bool:
    """Return whether a run of the tier imports this file."""
    own = tier_of_path(path)
    is_importable = not TIERS[own].needs_cargo  # otherwise it may import the cluster's binding
    return own == name or (is_importable and any(is_within(path, each) for each in TIERS[name].marked_in))


def tier_of_test(path: str, markers: set[str]) -> str:
    """Return the one tier of a test. Raises ``ValueError`` if that is ambiguous, or if the tier would not run it."""
    marked = markers & TIERS.keys()
    if "alone" in marked:
        marked = {"alone"}
    for lighter in (DEFAULT, "integration", "browser"):
        if len(marked) > 1:
            marked.discard(lighter)  # The other tier covers its requirements.
    if len(marked) > 1:
        raise ValueError(f"is marked for several tiers: {', '.join(sorted(marked))}")
    name = marked.pop() if marked else tier_of_path(path)
    if not collects(name, path):
        raise ValueError(
            f"is marked {name}, but that tier does not collect its file: extend marked_in in tests/tiers.py"
        )
    return name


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
    if TIERS[name].needs_root and not IS_ROOT:
        unmet.append("root, to create network namespaces and firewall rules: run it as root")
    if TIERS[name].needs_outer_guest and not OUTER_GUEST_MARKER.exists():
        unmet.append("its own emulated machine: run `make test-kvm`")
    return unmet
