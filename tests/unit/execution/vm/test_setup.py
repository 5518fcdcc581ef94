"""What a host lacks, and how each distribution gets it."""

from __future__ import annotations

import os
import platform
from pathlib import Path

import msgspec
import pytest

from blixard.config import Settings
from blixard.errors import NotSupportedHere, Unavailable
from blixard.execution.vm import setup
from blixard.execution.vm.hypervisor import confinement
from blixard.execution.vm.image.tools import Tools
from blixard.execution.vm.setup import check_host, describe_missing, find_manager, install_missing, list_missing
from blixard.infrastructure.vms import find_missing_for_vms

PROGRAMS = {"qemu-system-x86_64", "mmdebstrap", "apt-get", "dpkg-deb", "mke2fs"}


@pytest.fixture
def bare(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A Debian host without any of the programs; what is put into the directory is there."""
    monkeypatch.setattr(setup, "find_program", lambda name: str(path) if (path := tmp_path / name).exists() else name)
    monkeypatch.setattr(setup, "KEYRING", tmp_path / "keys")
    monkeypatch.setattr(setup, "_find_pip", lambda: "")
    monkeypatch.setattr(setup, "_find_bubblewrap", lambda: "")
    monkeypatch.setattr(setup, "find_manager", lambda: "apt-get")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path


@pytest.mark.vm
def test_this_host_has_everything() -> None:
    """The tests of virtual machines need it: `make setup-host` installs it."""
    assert list_missing() == ()
    assert {finding.name for finding in check_host()} >= PROGRAMS
    assert all(finding.found and not finding.fix for finding in check_host())


def test_on_a_bare_host_everything_is_named_with_one_command(bare: Path) -> None:
    missing = list_missing()
    assert {finding.name for finding in missing} == {*PROGRAMS, "Debian's keys", "pip", "bubblewrap"}
    assert describe_missing(missing) == (
        "apt-get install -y --no-install-recommends apt bubblewrap debian-archive-keyring dpkg e2fsprogs mmdebstrap "
        "python3-pip qemu-system-x86"
    )
    assert [finding.name for finding in missing if not finding.builds] == ["qemu-system-x86_64", "bubblewrap"]


def test_on_another_processor_nothing_is_offered_that_would_not_help(
    bare: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    told = "images cannot be built for aarch64; run the worker on an x86-64 host"
    assert [finding.fix for finding in check_host()] == [told]
    assert find_missing_for_vms(Settings()) == f"this host lacks x86-64 processor; {told}"
    with pytest.raises(NotSupportedHere) as caught:
        install_missing(lambda text: None)
    assert caught.value.hint == told


def test_an_ordinary_user_needs_more_and_is_told_to_use_sudo(bare: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    names = {finding.name for finding in list_missing()}
    assert {"fakeroot", "newuidmap"} <= names
    assert describe_missing(list_missing()).startswith("sudo apt-get install ")
    with pytest.raises(NotSupportedHere) as caught:
        install_missing(lambda text: None)
    assert "sudo apt-get install" in (caught.value.hint or "")


@pytest.mark.parametrize(
    ("release", "manager"),
    [
        ("ID=debian\n", "apt-get"),
        ('ID=ubuntu\nID_LIKE="debian"\n', "apt-get"),
        ('ID=linuxmint\nID_LIKE="ubuntu debian"\n', "apt-get"),
        ("ID=fedora\n", "dnf"),
        ('ID="rocky"\nID_LIKE="rhel centos fedora"\n', "dnf"),
        ("ID=arch\n", "pacman"),
        ("ID=manjaro\nID_LIKE=arch\n", "pacman"),
        ("ID=nixos\n", ""),
        ("", ""),
    ],
)
def test_the_package_manager_follows_from_the_release(tmp_path: Path, release: str, manager: str) -> None:
    (tmp_path / "os-release").write_text(release)
    assert find_manager(tmp_path / "os-release") == manager
    assert find_manager(tmp_path / "nothing") == ""


@pytest.mark.parametrize("manager", ["apt-get", "dnf", "pacman", ""])
def test_every_host_is_told_something(bare: Path, monkeypatch: pytest.MonkeyPatch, manager: str) -> None:
    monkeypatch.setattr(setup, "find_manager", lambda: manager)
    assert all(finding.fix for finding in list_missing())
    assert "mmdebstrap" in describe_missing(list_missing())


def test_rhel_has_its_own_package_and_path_for_qemu(bare, monkeypatch):
    program = bare / "qemu-kvm"
    qemu = msgspec.structs.replace(confinement.QEMU, other_paths=(str(program),))
    monkeypatch.setattr(setup, "QEMU", qemu)
    monkeypatch.setattr(setup, "find_manager", lambda: "dnf")
    monkeypatch.setattr(setup, "OS_RELEASE", bare / "os-release")
    for release, package in (("ID=fedora", "qemu-system-x86-core"), ('ID_LIKE="rhel centos fedora"', "qemu-kvm-core")):
        setup.OS_RELEASE.write_text(release)
        assert list_missing()[0].fix == f"dnf install -y {package}"
    program.touch(0o755)
    monkeypatch.setenv("PATH", str(bare))
    monkeypatch.setattr(confinement, "find_vm_bubblewrap", lambda: "bwrap")
    assert check_host()[1].found == confinement.Confinement.find(qemu).path == str(program)


def test_what_is_missing_is_installed_by_root(bare: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[list[str]] = []

    def run(self: Tools, argv: list[str], **_: object) -> str:
        ran.append(argv)
        if argv[1] == "install":
            for name in (*PROGRAMS, "keys"):
                (bare / name).touch()
            monkeypatch.setattr(setup, "_find_pip", lambda: "/usr/bin/pip3")
            monkeypatch.setattr(setup, "_find_bubblewrap", lambda: "/usr/bin/bwrap")
        return ""

    monkeypatch.setattr(Tools, "run", run)
    told: list[str] = []
    assert "qemu-system-x86" in install_missing(told.append)
    assert [argv[:2] for argv in ran] == [["apt-get", "update"], ["apt-get", "install"]]
    assert "DPkg::Lock::Timeout=300" in ran[1]
    assert any("mmdebstrap" in text for text in told)
    assert install_missing(told.append) == ()
    assert len(ran) == 2


def test_what_apt_did_not_bring_is_told(bare: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Tools, "run", lambda self, argv, **_: "")
    with pytest.raises(Unavailable, match="is still missing"):
        install_missing(lambda text: None)
