"""The list of the engine's fixes is complete, the store's versions agree, and ``scripts/engine-patch`` works."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from blixard.core.cluster.binding import PACKAGE, digest_sources

ROOT = Path(__file__).parents[4]
NATIVE = ROOT / "native/hiqlite"
STORE = ROOT / "src/blixard/core/storage/hiqlite"
PATCHES = {path.stem.rpartition("-")[0]: path for path in sorted(NATIVE.glob("patches/*.patch"))}
REVISION = 4
SOURCES_DIGEST = "0c37ef1c08f0276b"
TOY_PATCH = "Why.\n--- a/lib.rs\n+++ b/lib.rs\n@@ -1,2 +1,2 @@\n first\n-broken\n+fixed\n"


def list_names(crate, column):
    """Return the names in one column of a crate's table of fixes. Every row must have one."""
    section = (STORE / "DESIGN.md").read_text().partition(f"### `{crate}`\n")[2].partition("\n#")[0]
    header, *rows = (line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| "))
    cells = [re.findall(r"`(.+?)`", row[header.index(column)]) for row in rows]
    assert all(cells)
    return {name for cell in cells for name in cell}


@pytest.mark.parametrize("crate", PATCHES)
def test_every_patched_file_is_listed(crate):
    patched = set(re.findall(r"(?m)^(?:--- a|\+\+\+ b)(/.*)", PATCHES[crate].read_text()))
    matches = {name: [path for path in patched if path.endswith(f"/{name}")] for name in list_names(crate, "Files")}
    assert {name: paths for name, paths in matches.items() if len(paths) != 1} == {}
    assert {path for (path,) in matches.values()} == patched


@pytest.mark.parametrize("crate", PATCHES)
def test_every_listed_test_exists(crate):
    files = [*ROOT.glob("tests/cluster/test_*.py"), *NATIVE.glob("raft/tests/*.rs")]
    source = "".join(path.read_text() for path in files)
    tests = re.findall(r"(?:def (?=test_)|test\]\nasync fn )(\w+)", source)
    assert list_names(crate, "Tests") - set(tests) == set()


def test_the_versions_agree():
    locked = {each["name"]: each["version"] for each in tomllib.loads((NATIVE / "Cargo.lock").read_text())["package"]}
    manifest = tomllib.loads((NATIVE / "Cargo.toml").read_text())
    assert manifest["package"]["version"] == locked[PACKAGE] == f"0.{REVISION}.0"
    assert f"\nBINDING_REVISION = {REVISION}\n" in (STORE / "database.py").read_text()  # Importing it needs the store.
    assert f'"ENGINE_VERSION", "{locked["hiqlite"]}"' in (NATIVE / "src/lib.rs").read_text()
    assert [path.stem for path in PATCHES.values()] == [f"{crate}-{locked[crate]}" for crate in PATCHES]


def test_changed_sources_get_a_revision():
    advice = "if this revision is released and its behavior has changed, raise it; then record the new digest"
    assert digest_sources(NATIVE, cargo="") == SOURCES_DIGEST, advice


@pytest.fixture
def engine_patch(tmp_path):
    """Run the script in a checkout with a patch for the crate ``toy``, of which cargo has fetched three versions."""
    files = {
        "scripts/cargo": "#!/bin/sh\n",
        "native/hiqlite/patches/toy-1.patch": TOY_PATCH,
        "registry/src/index/toy-1/lib.rs": "first\nbroken\n",
        "registry/src/index/toy-2/lib.rs": "added\nfirst\nbroken\n",
        "registry/src/index/toy-3/lib.rs": "first\nrewritten\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "scripts/cargo").chmod(0o755)
    script = shutil.copy(ROOT / "scripts/engine-patch", tmp_path / "scripts")
    environment = {"CARGO_HOME": str(tmp_path), "PATH": f"{tmp_path}/scripts:{os.environ['PATH']}"}

    def run(*arguments, code=0):
        command = [sys.executable, script, *arguments]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == code, result.stderr
        return result.stderr

    return run


def read_patches(checkout):
    return {path.stem: path.read_text() for path in checkout.glob("native/hiqlite/patches/*")}


@pytest.mark.integration
def test_a_patch_is_edited(engine_patch, tmp_path):
    assert "not open" in engine_patch("save", "toy", code=1)
    engine_patch("open", "toy")
    (tmp_path / "build/engine/toy/added.rs").write_text("new\n")
    assert "unsaved changes" in engine_patch("open", "toy", code=1)
    engine_patch("save", "toy")
    assert read_patches(tmp_path) == {"toy-1": TOY_PATCH + "--- /dev/null\n+++ b/added.rs\n@@ -0,0 +1 @@\n+new\n"}


@pytest.mark.integration
def test_a_patch_is_rebased(engine_patch, tmp_path):
    engine_patch("open", "toy", "2")
    engine_patch("save", "toy")
    assert read_patches(tmp_path) == {"toy-2": TOY_PATCH.replace("-1,2 +1,2 @@\n", "-1,3 +1,3 @@\n added\n")}


@pytest.mark.integration
def test_a_conflict_is_not_saved(engine_patch, tmp_path):
    assert "lib.rs" in engine_patch("open", "toy", "3", code=1)
    assert "resolve the conflicts" in engine_patch("save", "toy", code=1)
    assert read_patches(tmp_path) == {"toy-1": TOY_PATCH}
