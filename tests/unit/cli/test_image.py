"""`blixard image` without building anything real."""

from __future__ import annotations

import datetime as dt
import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from blixard import Image
from blixard.protocol.images import NamedImage
from tests.unit.cli.conftest import Shell
from tests.unit.cli.fake_client import FakeImages
from tests.unit.execution.vm.image.builds import Builds


@pytest.fixture
def shell_with_images(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shell:
    Builds().put_in_place(monkeypatch)
    monkeypatch.setattr("blixard.cli.commands.system.image.list_missing", lambda: ())
    monkeypatch.setenv("BLIXARD_VM__DIRECTORY", str(tmp_path / "vm"))
    return shell


def test_an_image_is_built_listed_and_pruned(shell_with_images: Shell) -> None:
    run = shell_with_images.run
    built = run("image", "build", "mine", "--package", "git")
    assert (built.code, built.out.split("\t")[0]) == (0, "mine")
    assert "the image is built" in built.err
    digest = built.out.split()[1]
    (record,) = json.loads(run("image", "list", "--json").out)
    assert (record["names"], record["digest"], record["spec"]["packages"]) == (["mine"], digest, ["git"])
    assert f"mine\t{digest[:12]}\tok" in run("image", "list").out
    again = run("--quiet", "image", "build", "mine", "--package", "git", "--json")
    assert (json.loads(again.out)["digest"], again.err) == (digest, "")
    assert json.loads(run("image", "prune", "mine", "--json").out)["images"] == [digest]
    assert json.loads(run("image", "list", "--json").out) == []


def test_a_refreshed_image_is_another_one_and_stays_so(shell_with_images: Shell) -> None:
    run = shell_with_images.run
    first = run("image", "build").out
    refreshed = run("image", "build", "--refresh").out
    assert refreshed != first
    assert run("image", "build").out == refreshed


def test_both_commands_build_the_same_vm_image(shell_with_images):
    run = shell_with_images.run
    old, new = (run(*group, "image", "build", "mine", "--package", "git") for group in ((), ("vm",)))
    assert old.out == new.out
    assert all("mine is a VM image" in each.err and "hides" not in each.err for each in (old, new))
    assert run("vm", "image", "list").out.endswith("\tvm\n")


def test_shadowing_is_reported(shell_with_images, monkeypatch):
    run = shell_with_images.run
    named = NamedImage(
        name="mine", image=Image(), digest="0" * 64, installed=(), size=0, created_at=dt.datetime.now(dt.UTC)
    )
    monkeypatch.setattr(FakeImages, "list", AsyncMock(return_value=[named]))
    monkeypatch.setattr(FakeImages, "build", AsyncMock(return_value=named))
    monkeypatch.setenv("BLIXARD_SERVER", "http://127.0.0.1:1")
    job = "submit --isolation maximum --image mine -- true"
    assert "using the named image mine" in run(*job.split()).err
    assert "mine is a named image for sandboxes" in run("image", "build", "mine", "--with", "six").err
    for line in ("vm image build mine", "image build mine --with six", "image list", job):
        assert "the named image mine hides the VM image" in run("--quiet", *line.split()).err, line


@pytest.mark.parametrize(("base", "file"), [("dist/app.tar:web", "app.tar"), ("dist/app", "app/oci-layout")])
def test_relative_base_needs_a_dot(shell, base, file):
    Path("dist/app").mkdir(parents=True)
    Path("dist", file).touch()
    said = shell.run("run", "--base", base, "--", "true")
    assert (said.code, f"use ./{base}" in said.err) == (2, True)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["build", "Bad"], "'Bad' is not a valid image name"),
        (["build", "x", "--package", "a b"], "'a b' is not a valid Debian package name"),
        (["build", "x", "--requirements", "nothing.txt"], "nothing.txt: No such file"),
        (["build", "x", "--suite", "sarge"], "sarge"),
        (["build", "x", "--size", "1"], "MiB, not 1"),
        (["prune", "nothing"], "there is no image 'nothing'"),
    ],
)
def test_a_mistake_is_one_error_with_exit_code_2(shell_with_images: Shell, words: list[str], told: str) -> None:
    said = shell_with_images.run("image", *words)
    assert (said.code, said.out) == (2, "")
    assert said.err.startswith("error: ")
    assert told in said.err


def test_unused_python_version_is_reported(shell):
    Path("r.txt").write_text("six\n")
    Path(".python-version").write_text("# comment\n3.99\n")
    assert "add --python 3.99" in shell.run("submit", "--requirements", "r.txt", "--", "true").err
