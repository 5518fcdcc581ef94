"""What `blixard cluster setup` says before it builds anything. That it builds and installs is tried in
tests/cluster/test_installation.py.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from blixard.core.cluster.binding import _BuildDirectory, digest_sources, find_cargo, find_sources, install_binding
from blixard.errors import NotSupportedHere

OFFLINE_CARGO = """#!/bin/sh
read crate <Cargo.lock
[ "$1" != fetch ] || : >"$HOME/$crate"
[ -e "$HOME/$crate" ]
"""


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only directory in which programs are found."""
    directory = tmp_path / "bin"
    directory.mkdir()
    monkeypatch.setenv("PATH", str(directory))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("BLIXARD_CACHE", str(tmp_path / "cache"))
    return directory


def put_cargo(programs: Path, version: str) -> None:
    path = programs / "cargo"
    path.write_text(f"#!/bin/sh\necho 'cargo {version} (0123abc 2026-01-01)'\n")
    path.chmod(0o755)


def test_what_lacks_is_said_before_anything_is_built(programs: Path, tmp_path: Path) -> None:
    with pytest.raises(NotSupportedHere, match=r"cargo 1\.\d+\.0 or newer, but cargo was not found") as none:
        install_binding(pytest.fail)
    assert "https://rustup.rs" in (none.value.hint or "")
    (programs / "cargo").write_text("#!/bin/sh\necho 'rustup could not choose a version' >&2\nexit 1\n")
    (programs / "cargo").chmod(0o755)
    with pytest.raises(NotSupportedHere, match="failed to start: rustup could not choose a version"):
        find_cargo(find_sources())

    put_cargo(programs, "1.9.0")
    with pytest.raises(NotSupportedHere, match=r"but found 1\.9\.0") as old:
        install_binding(pytest.fail)
    assert old.value.hint == "run: rustup update"
    put_cargo(programs, "9.0.0")
    with pytest.raises(NotSupportedHere, match="requires git and cc, which could not be found") as bare:
        install_binding(pytest.fail)
    assert "apt-get install git build-essential" in (bare.value.hint or "")
    assert not (tmp_path / "cache" / "native" / "source").exists()


def test_a_wheel_is_kept_for_its_sources_and_its_compiler(programs: Path, tmp_path: Path) -> None:
    put_cargo(programs, "9.0.0")
    sources = find_sources()
    copy = tmp_path / "copy"
    shutil.copytree(sources, copy, ignore=shutil.ignore_patterns("target"))
    cargo = find_cargo(sources)
    assert digest_sources(copy, cargo) == digest_sources(sources, cargo)
    assert digest_sources(copy, "cargo 9.0.1") != digest_sources(sources, cargo)
    (copy / "src" / "lib.rs").write_text("")
    assert digest_sources(copy, cargo) != digest_sources(sources, cargo)


def test_a_changed_lock_is_fetched_although_the_patches_are_the_same(programs: Path, tmp_path: Path) -> None:
    cargo = programs / "cargo"
    cargo.write_text(OFFLINE_CARGO)
    cargo.chmod(0o755)
    sources = tmp_path / "sources"
    sources.mkdir()
    build = _BuildDirectory(sources, tmp_path / "cache", "cargo 9.0.0")
    (build.directory / "patched").mkdir(parents=True)
    (build.directory / "patched/digest").write_text(build._digest_patches())
    for crate in ("old-crate", "new-crate"):
        (sources / "Cargo.lock").write_text(f"{crate}\n")
        build.prepare()
        assert (tmp_path / crate).exists()
