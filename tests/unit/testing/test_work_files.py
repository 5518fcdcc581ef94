"""Inline jobs keep their files and links as jobs on a worker do."""

from pathlib import Path

import pytest

import blixard
from blixard.testing import inline

app = blixard.App("work-files")


@pytest.fixture(autouse=True)
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("raw").write_text("raw")
    with inline(app):
        yield


@app.job
def write(*names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(name)


@app.job
def link():
    Path("out/9.bin").write_text("weights")
    Path("out/last.json").symlink_to("9.bin")
    Path("out/absolute").symlink_to(Path("out/9.bin").absolute())


@app.job
def list_inputs():
    return sorted(str(path) for path in Path().rglob("*") if path.is_file())


def read(handle):
    return [(file.name, file.read().decode()) for file in handle.artifacts()]


def test_only_the_output_directory_is_passed_on():
    first = write.options(input=["raw"]).submit("model", "out/work/a", "out/z")
    assert list_inputs.options(input=[first]).submit().result() == ["work/a", "z"]
    assert read(first) == [("work/a", "out/work/a"), ("z", "out/z"), ("work/model", "model")]


@pytest.mark.parametrize(
    ("output", "other"), [("work/a", "a"), ("work", "a"), ("work/a", "a/b"), ("work/a/b", "a")], ids=str
)
def test_the_output_directory_keeps_its_names(output, other):
    handle = write.options(input=["raw"]).submit(other, f"out/{output}")
    assert handle.detail().not_kept.files == (other,)
    assert read(handle) == [(output, f"out/{output}")]


def test_a_job_with_secrets_keeps_only_its_output():
    app.client.secrets.set("KEY", "correct-horse")
    handle = write.options(input=["raw"], secrets=["KEY"]).submit("token", "out/a")
    assert handle.detail().not_kept.files == ("token",)
    assert read(handle) == [("a", "out/a")]


def test_a_changed_input_is_new():
    assert read(write.options(input=["raw"]).submit("./raw")) == [("work/raw", "./raw")]


def test_a_link_is_stored_as_its_file():
    handle = link.submit()
    assert read(handle) == [("9.bin", "weights"), ("absolute", "weights"), ("last.json", "weights")]
    assert handle.artifacts()[2].content_type == "application/json"
    assert not handle.detail().warnings
