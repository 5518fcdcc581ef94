"""`uninstall` shows and removes what is Blixard's, and nothing else."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import apsw
import pytest

from blixard.config.locations import platform_data_dir
from blixard.system.locks import FileLock
from tests.unit.cli.conftest import Shell


@pytest.fixture
def data(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home directory with a data directory that has a job which did not end, settings, and a compiled store."""
    monkeypatch.setenv("HOME", str(here))
    monkeypatch.setenv("BLIXARD_CACHE", str(here / "cache"))
    for name in ("XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"):
        monkeypatch.delenv(name, raising=False)
    data = here / Path(platform_data_dir()).relative_to(here)
    (data / "logs/default").mkdir(parents=True)
    (data / "logs/default/x").write_bytes(b"x" * 5000)
    with apsw.Connection(str(data / "blixard.db")) as database:
        database.execute("CREATE TABLE jobs (state, namespace DEFAULT 'default')")
        database.execute("INSERT INTO jobs (state) VALUES ('pending'), ('completed')")
    (here / "cache/native/wheels").mkdir(parents=True)
    (here / ".config/blixard").mkdir(parents=True)
    (here / ".config/blixard/blixard.toml").write_text("[worker]\nslots = 2\n")
    return data


def test_it_is_shown_with_sizes_and_stays_until_it_may_go(shell: Shell, data: Path) -> None:
    said = shell.run("uninstall", "--dry-run")
    asked = shell.run("uninstall")

    assert (said.code, asked.code) == (0, 2)
    assert all(place in said.out for place in (str(data), "cache/native", "blixard.toml"))
    assert "has 1 unfinished job" in said.err
    assert "--yes" in asked.err
    assert (data / "blixard.db").exists()


def test_a_job_counts_that_a_killed_server_had_just_taken(shell: Shell, data: Path) -> None:
    with apsw.Connection(str(data / "blixard.db")) as database:
        database.execute("CREATE TABLE intake (seq)")
        database.execute("INSERT INTO intake VALUES (1)")
    assert "has 2 unfinished jobs" in shell.run("uninstall", "--dry-run").err


def test_everything_of_ours_goes_and_the_rest_stays(shell: Shell, here: Path, data: Path) -> None:
    elsewhere = here / "precious"
    elsewhere.mkdir()
    (elsewhere / "file").write_text("mine")
    (data / "blobs").symlink_to(elsewhere)
    (here / ".config/blixard/notes.txt").write_text("mine")

    said = shell.run("uninstall", "--yes", "--json")

    assert said.code == 0, said.err
    report = json.loads(said.out)
    assert said.code == 0, said.err
    assert (report["removed"], len(report["places"])) == (True, 3)
    assert report["places"][0]["bytes"] >= 5000
    assert report["places"][0]["unfinished_jobs"] == 1
    assert not data.exists()
    assert not (here / "cache/native").exists()
    assert [file.name for file in (here / ".config/blixard").iterdir()] == ["notes.txt"]
    assert (elsewhere / "file").read_text() == "mine"
    assert shell.run("uninstall", "--yes").out == "no Blixard data found on this host\n"


@pytest.mark.parametrize("last", ["blobs", "logs", "scratch"])
def test_one_that_was_ended_midway_is_finished_by_the_next(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch, last: str
) -> None:
    for name in ("blobs", "scratch"):
        (data / name).mkdir()
    remove = shutil.rmtree

    def end(path: Path) -> None:
        if path.name == last:
            raise KeyboardInterrupt
        remove(path)

    with monkeypatch.context() as patched:
        patched.setattr("blixard.cli.local_data.shutil.rmtree", end)
        assert shell.run("uninstall", "--yes").code != 0
    assert (data / last).exists()
    assert not (data / "blixard.db").exists()
    assert shell.run("uninstall", "--yes").code == 0
    assert not data.exists()


def test_a_directory_with_something_else_is_left_as_it_is(shell: Shell, data: Path) -> None:
    (data / "thesis.tex").write_text("mine")

    said = shell.run("uninstall", "--yes")

    assert said.code == 1
    assert "unrelated files: thesis.tex;" in said.err
    assert (data / "blixard.db").exists()
    assert (data / "logs/default/x").exists()


def test_a_directory_that_blixard_never_used_is_not_its_own(shell: Shell, here: Path, data: Path) -> None:
    (here / "project/logs").mkdir(parents=True)

    said = shell.run("--data-dir", str(here / "project"), "uninstall", "--yes")

    assert "unrelated files: logs;" in said.err
    assert (here / "project/logs").is_dir()


@pytest.mark.parametrize(
    "lock", ["owner.lock", "submitters/one.lock", "sessions/one.lock", "scratch/home_one.lock", "vm/run/one/lock"]
)
def test_nothing_goes_while_a_program_works_there(shell: Shell, here: Path, data: Path, lock: str) -> None:
    held = FileLock.acquire(data / lock)
    try:
        said = shell.run("uninstall", "--yes")
    finally:
        held.release()

    assert said.code != 0
    assert str(data) in said.err
    assert "stop it first" in said.err or "wait for it to finish" in said.err
    assert (data / "blixard.db").exists()
    assert (here / ".config/blixard/blixard.toml").exists()
