"""Checks the host's prerequisites for VMs, and installs or explains how to install the missing ones."""

from __future__ import annotations

import importlib.util
import os
import platform
import shlex
import shutil
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from blixard.errors import NotSupportedHere, Unavailable
from blixard.execution.vm.hypervisor.confinement import FIRECRACKER, QEMU, find_vm_bubblewrap
from blixard.execution.vm.image.debian import KEYRING
from blixard.execution.vm.image.tools import ToolFailed, Tools, find_program
from blixard.system.platforms import IS_MACOS

MACHINE, PROCESSOR = "x86_64", "x86-64 processor"
INSTALL_SECONDS = 900.0
OS_RELEASE = Path("/etc/os-release")
_APT_LOCK_OPTIONS = ("-o", "DPkg::Lock::Timeout=300")
"""Makes apt wait for its lock instead of failing, since a freshly booted host may be installing updates."""
_APT, _DNF, _PACMAN = "apt-get", "dnf", "pacman"
_COMMANDS = {
    _APT: "apt-get install -y --no-install-recommends",
    _DNF: "dnf install -y",
    _PACMAN: "pacman -S --needed",
}
_FAMILIES = {"debian": _APT, "ubuntu": _APT, "fedora": _DNF, "rhel": _DNF, "centos": _DNF, "arch": _PACMAN}


class HostFinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The status of a prerequisite. If it is missing, ``found`` is empty and ``fix`` explains how to install it."""

    name: str
    purpose: str
    found: str = ""
    fix: str = ""
    package: str = ""
    """Its package name for this host's package manager, or "" if there is none."""
    builds: bool = True
    """Whether it is needed only to build images, not to run existing ones."""

    @property
    def is_missing(self) -> bool:
        return not self.found


class _Prerequisite(msgspec.Struct, frozen=True):
    """A prerequisite. ``find`` returns its path or ""; ``packages`` maps package managers to package names."""

    name: str
    purpose: str
    find: Callable[[], str]
    packages: Mapping[str, str]
    builds: bool = True
    fix: str = ""
    """How to install it, if no distribution has a package."""


def check_host(hypervisor: str = "qemu") -> tuple[HostFinding, ...]:
    """Check all prerequisites for running VMs and building images. Fast and read-only; never raises.

    On an unsupported CPU architecture, that is the only finding. KVM is not checked, since that takes a boot; see
    ``Hypervisor.info``.
    """
    processor, manager = _check_machine(), find_manager()
    return (
        (processor,)
        if processor.is_missing
        else (
            processor,
            *(_check_prerequisite(prerequisite, manager) for prerequisite in _list_prerequisites(hypervisor)),
        )
    )


def list_missing(hypervisor: str = "qemu") -> tuple[HostFinding, ...]:
    return tuple(finding for finding in check_host(hypervisor) if finding.is_missing)


def describe_missing(missing: Sequence[HostFinding]) -> str:
    """Return a one-line hint: an install command, followed by the fixes for anything that has no package."""
    manager = find_manager()
    packages = sorted({finding.package for finding in missing if finding.package})
    command = [f"{_sudo_prefix()}{_COMMANDS[manager]} {shlex.join(packages)}"] if packages and manager else []
    return "; ".join([*command, *(finding.fix for finding in missing if not finding.package)])


def can_install() -> bool:
    """Return whether ``install_missing`` can run, which requires root and apt."""
    return os.geteuid() == 0 and find_manager() == _APT


def install_missing(
    progress: Callable[[str], None], stop: threading.Event | None = None, hypervisor: str = "qemu"
) -> tuple[str, ...]:
    """Install the missing prerequisites with apt, and return the names of the installed packages.

    Raises ``NotSupportedHere``, with manual instructions, if this process cannot install packages or a prerequisite has
    no package. Raises ``Unavailable`` if apt fails.
    """
    missing = list_missing(hypervisor)
    if not missing:
        return ()
    if not can_install() or not all(finding.package for finding in missing):
        names = ", ".join(finding.name for finding in missing)
        raise NotSupportedHere(
            f"prerequisites for virtual machines are missing: {names}", hint=describe_missing(missing)
        )
    packages = tuple(sorted({finding.package for finding in missing}))
    _install(packages, Tools(stop or threading.Event()), progress)
    if still := list_missing(hypervisor):
        names = ", ".join(finding.name for finding in still)
        raise Unavailable(f"apt installed {', '.join(packages)}, but {names} is still missing")
    return packages


def _install(packages: Sequence[str], tools: Tools, progress: Callable[[str], None]) -> None:
    env = {"DEBIAN_FRONTEND": "noninteractive"}
    try:
        progress("reading the list of Debian packages")
        tools.run([_APT, "update", "-q"], env=env, seconds=INSTALL_SECONDS)
        progress(f"installing {', '.join(packages)}")
        tokens = shlex.split(_COMMANDS[_APT])
        tools.run([*tokens, "-q", *_APT_LOCK_OPTIONS, *packages], env=env, seconds=INSTALL_SECONDS)
    except ToolFailed as failed:
        last = failed.output.strip().splitlines()[-1:] or [str(failed)]
        raise Unavailable(
            f"apt could not install {', '.join(packages)}: {last[0]}",
            hint=f"try installing manually: {_COMMANDS[_APT]} {shlex.join(packages)}",
        ) from failed


def find_manager(release: Path = OS_RELEASE) -> str:
    """Return the package manager of this distribution or its parent, or "" if it is unknown."""
    return next((_FAMILIES[name] for name in _read_distributions(release) if name in _FAMILIES), "")


def _read_distributions(release: Path) -> list[str]:
    """Return the ID of this distribution, followed by those that it derives from."""
    try:
        lines = release.read_text().splitlines()
    except OSError:
        return []
    fields = dict(line.partition("=")[::2] for line in lines if "=" in line)
    return " ".join(fields.get(name, "").strip("\"'") for name in ("ID", "ID_LIKE")).split()


def _check_machine() -> HostFinding:
    if IS_MACOS:
        fix = "virtual machines require Linux, so use a worker there"
        return HostFinding(name="Linux", purpose="runs the hypervisor", fix=fix, builds=False)
    here = platform.machine()
    return HostFinding(
        name=PROCESSOR,
        purpose="boots images",
        found=here if here == MACHINE else "",
        fix="" if here == MACHINE else f"images cannot be built for {here}; run the worker on an x86-64 host",
        builds=False,
    )


def _check_prerequisite(prerequisite: _Prerequisite, manager: str) -> HostFinding:
    package = prerequisite.packages.get(manager, "")
    names = ", ".join(f"{name.partition('-')[0]}: {value}" for name, value in prerequisite.packages.items())
    fix = f"{_sudo_prefix()}{_COMMANDS[manager]} {package}" if package else f"install {prerequisite.name} ({names})"
    found = prerequisite.find()
    return HostFinding(
        name=prerequisite.name,
        purpose=prerequisite.purpose,
        found=found,
        fix="" if found else prerequisite.fix or fix,
        package=package,
        builds=prerequisite.builds,
    )


def _list_prerequisites(hypervisor: str) -> Sequence[_Prerequisite]:
    def program(name: str) -> Callable[[], str]:
        return lambda: path if (path := find_program(name)).startswith("/") else ""

    def find_qemu() -> str:
        return program(QEMU.executable)() or QEMU.find_outside_path() or ""

    rpm = "qemu-kvm-core" if {"rhel", "centos"} & {*_read_distributions(OS_RELEASE)} else "qemu-system-x86-core"
    qemu = {_APT: "qemu-system-x86", _DNF: rpm, _PACMAN: "qemu-system-x86"}
    by_hypervisor = {
        "qemu": [_Prerequisite(QEMU.executable, "runs guests", find_qemu, qemu, builds=False)],
        "firecracker": [
            _Prerequisite(
                "firecracker", "runs guests", program("firecracker"), {}, builds=False, fix=FIRECRACKER.install_hint
            ),
            _Prerequisite("lz4", "unpacks kernels", program("lz4"), dict.fromkeys(_COMMANDS, "lz4"), builds=False),
        ],
    }
    prerequisites = [
        *by_hypervisor[hypervisor],
        _Prerequisite(
            "bubblewrap",
            "confines the hypervisor",
            _find_bubblewrap,
            dict.fromkeys(_COMMANDS, "bubblewrap"),
            builds=False,
        ),
        _Prerequisite("mmdebstrap", "builds images", program("mmdebstrap"), {_APT: "mmdebstrap", _DNF: "mmdebstrap"}),
        _Prerequisite("apt-get", "fetches Debian packages", program("apt-get"), {_APT: "apt", _DNF: "apt"}),
        _Prerequisite("dpkg-deb", "unpacks Debian packages", program("dpkg-deb"), dict.fromkeys(_COMMANDS, "dpkg")),
        _Prerequisite("mke2fs", "makes file systems", program("mke2fs"), dict.fromkeys(_COMMANDS, "e2fsprogs")),
        _Prerequisite(
            "Debian's keys",
            "verify Debian packages",
            lambda: str(KEYRING) if KEYRING.exists() else "",
            {_APT: "debian-archive-keyring", _DNF: "debian-keyring", _PACMAN: "debian-archive-keyring"},
        ),
        _Prerequisite(
            "pip",
            "fetches Python packages",
            _find_pip,
            {_APT: "python3-pip", _DNF: "python3-pip", _PACMAN: "python-pip"},
        ),
    ]
    return prerequisites if os.geteuid() == 0 else [*prerequisites, *_list_unprivileged_prerequisites(program)]


def _list_unprivileged_prerequisites(program: Callable[[str], Callable[[], str]]) -> Sequence[_Prerequisite]:
    """Return the additional prerequisites for building a root file system as an unprivileged user."""
    ids = {_APT: "uidmap", _DNF: "shadow-utils-subid", _PACMAN: "shadow"}
    return [
        _Prerequisite(
            "fakeroot",
            "simulates root ownership",
            program("fakeroot"),
            dict.fromkeys(_COMMANDS, "fakeroot"),
        ),
        _Prerequisite("newuidmap", "maps user ids", program("newuidmap"), ids),
    ]


def _find_bubblewrap() -> str:
    try:
        return find_vm_bubblewrap()
    except NotSupportedHere:
        return ""


def _find_pip() -> str:
    if spec := importlib.util.find_spec("pip"):
        return str(spec.origin)
    return shutil.which("pip3") or shutil.which("pip") or ""


def _sudo_prefix() -> str:
    return "" if os.geteuid() == 0 else "sudo "
