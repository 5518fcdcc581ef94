from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from blixard.domain.job import NewJob
from blixard.domain.payload import CommandPayload
from blixard.domain.rules.batch import batch_job_id
from blixard.domain.spec import JobSpec
from tests.unit.cli.conftest import Shell
from tests.unit.cli.fake_client import Ending, FakeJob


def leave(shell: Shell, **files: bytes) -> None:
    shell.store.jobs["mine"] = FakeJob(spec=JobSpec(name="x", payload=CommandPayload(argv=("true",))), new=NewJob())
    shell.store.artifacts["mine"] = {name.replace("__", "/").replace("_", "."): data for name, data in files.items()}


def test_artifacts_are_listed(shell: Shell) -> None:
    leave(shell, a_txt=b"12345", b__c_json=b"{}")
    done = shell.run("artifacts", "mine")
    assert done.code == 0
    assert [line.split("\t")[:3] for line in done.out.splitlines()[1:]] == [
        ["a.txt", "5", "text/plain"],
        ["b/c.json", "2", "application/json"],
    ]
    listed = json.loads(shell.run("artifacts", "mine", "--json").out)
    assert [artifact["name"] for artifact in listed["artifacts"]] == ["a.txt", "b/c.json"]


def test_artifacts_are_downloaded_below_a_directory(shell: Shell, tmp_path: Path) -> None:
    leave(shell, a_txt=b"12345", b__c_json=b"{}")
    assert shell.run("artifacts", "mine", "--download", str(tmp_path / "new")).code == 0
    assert (tmp_path / "new/a.txt").read_bytes() == b"12345"
    assert (tmp_path / "new/b/c.json").read_bytes() == b"{}"
    assert len(list((tmp_path / "new").iterdir())) == 2


def test_files_of_a_map_go_into_one_directory_under_names_of_their_own(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "facts.py").write_text("def measure(word): return len(word)\n")
    (tmp_path / "list.txt").write_text("a\nb\nc\n")
    shell.run("map", str(tmp_path / "facts.py:measure"), str(tmp_path / "list.txt"))
    (batch,) = shell.store.batches
    files = ({"a.png": b"a", "log": b"1"}, {"b.png": b"b", "log": b"2"}, {"0-log": b"3"})
    shell.store.artifacts = {batch_job_id(batch, index): left for index, left in enumerate(files)}
    assert shell.run("artifacts", batch, "--flat", "--download", str(tmp_path / "all")).code == 0
    found = {path.name: path.read_bytes() for path in (tmp_path / "all").iterdir()}
    assert found == {"a.png": b"a", "b.png": b"b", "0-log_": b"1", "1-log": b"2", "0-log": b"3"}
    assert shell.run("artifacts", batch, "--download", str(tmp_path / "each")).code == 0
    assert (tmp_path / "each" / "1" / "log").read_bytes() == b"2"
    assert shell.run("artifacts", "last", "--flat", "--download", str(tmp_path / "newest")).code == 0
    assert len(list((tmp_path / "newest").iterdir())) == 5
    assert "--flat applies only to maps" in shell.run("artifacts", "mine", "--flat").err


def test_a_name_as_long_as_a_file_system_takes_it_is_downloaded(shell: Shell, tmp_path: Path) -> None:
    name = "報" * 85
    leave(shell, **{name: b"x"})
    assert shell.run("artifacts", "mine", "--download", str(tmp_path)).code == 0
    assert (tmp_path / name).read_bytes() == b"x"


def test_what_is_no_file_is_written_to_and_not_replaced(shell: Shell, tmp_path: Path) -> None:
    """Or root would lose /dev/null."""
    leave(shell, a_txt=b"content")
    pipe, link = tmp_path / "pipe", tmp_path / "link"
    os.mkfifo(pipe)
    link.symlink_to(pipe)
    reading = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    try:
        for path in (pipe, link):
            assert shell.run("artifacts", "mine", "-o", str(path)).code == 0
            assert os.read(reading, 100) == b"content"
    finally:
        os.close(reading)


def test_one_artifact_goes_to_a_file_or_to_standard_output(shell: Shell, tmp_path: Path) -> None:
    leave(shell, a_txt=b"12345", b_txt=b"b")
    assert shell.run("artifacts", "mine", "a.txt", "-o", str(tmp_path / "x")).code == 0
    assert (tmp_path / "x").read_bytes() == b"12345"
    assert shell.run("artifacts", "mine", "b.txt", "-o", "-").out == "b"


def test_what_is_wrong_is_said_and_nothing_is_written(shell: Shell, tmp_path: Path) -> None:
    leave(shell, a_txt=b"1", b_txt=b"2")
    for arguments, words in (
        (["mine", "-o", str(tmp_path / "x")], "takes one artifact, but 2 match"),
        (["mine", "nothing"], "has no file 'nothing'"),
        (["mine", "-o", "x", "--download", "y"], "mutually exclusive"),
        (["nobody"], "nobody"),
        (["mine", "a.txt", "-o", str(tmp_path)], "cannot be written"),
    ):
        done = shell.run("artifacts", *arguments)
        assert done.code == 2
        assert words in done.err
    assert not (tmp_path / "x").exists()


@pytest.mark.parametrize(("name", "is_noted"), [("work/model.json", True), ("model.json", False)])
def test_run_says_where_the_files_of_the_working_directory_are(shell: Shell, name: str, is_noted: bool) -> None:
    shell.store.artifacts["mine"] = {name: b"{}"}
    done = shell.run("run", "--id", "mine", "--", "true")
    assert (done.code, "blixard artifacts mine --download ." in done.err) == (0, is_noted)


def test_a_job_that_left_nothing_says_so(shell: Shell) -> None:
    leave(shell)
    done = shell.run("artifacts", "mine")
    assert (done.code, "has no artifacts" in done.err) == (0, True)


def test_a_signal_carries_json_or_text(shell: Shell) -> None:
    leave(shell)
    for words, value in (((), None), (('{"n": 3}',), {"n": 3}), (("yes",), "yes"), (("3",), 3)):
        assert shell.run("signal", "mine", "go", *words).out == "mine\tsignalled\n"
        assert shell.store.signals[-1] == ("mine", "go", value)
    assert json.loads(shell.run("signal", "mine", "go", "--json").out)["is_new"]
    assert shell.run("signal", "nobody", "go").code == 2


def test_those_of_a_map_are_downloaded_below_the_numbers_of_their_inputs(shell: Shell, here: Path) -> None:
    (here / "list.txt").write_text("a\nbb\n")
    shell.runner = lambda spec, job: Ending(result=0)
    shell.run("map", "facts.py:measure", "list.txt")
    (batch,) = shell.store.batches
    shell.store.artifacts = {job_id: {"thumb.jpg": job_id.encode()} for job_id in shell.store.jobs}
    assert f"`blixard artifacts {batch}` to list the files of all its jobs" in shell.run("artifacts", "last").err
    listed = shell.run("artifacts", batch).out.splitlines()[1:]
    assert [line.split("\t")[0] for line in listed] == ["0/thumb.jpg", "1/thumb.jpg"]
    assert shell.run("artifacts", batch, "--download", "new").code == 0
    assert (here / "new/1/thumb.jpg").read_text() == f"{batch}.00000001"
