"""`blixard transaction`: a file of submissions, stored all at once or not at all."""

from __future__ import annotations

from pathlib import Path

import pytest

from blixard.domain.dependency import Dependency, On
from tests.unit.cli.conftest import Shell


def test_each_line_is_a_submission_and_may_follow_others(shell: Shell, here: Path) -> None:
    (here / "night.txt").write_text(
        "\ufeff# every night\n--id count --after fetch --tag night facts.py:measure notes 3\n\n"
        "--id fetch -- sh -c 'echo a  b'  # first of all\nhello.py\n"
    )
    said = shell.run("transaction", "night.txt")
    assert (said.code, said.err) == (0, "")
    ids = said.out.split()
    assert ids[:2] == ["count", "fetch"]
    assert len(set(ids)) == 3
    count, fetch, hello = (shell.store.jobs[job_id] for job_id in ids)
    assert count.new.after == (Dependency(job="fetch", on=On.COMPLETED),)
    assert count.spec.tags == ("night",)
    assert bytes(count.new.arguments) == b'[["notes",3],{}]'
    assert fetch.spec.payload.argv == ("sh", "-c", "echo a  b")  # type: ignore[union-attr]  # it is a command
    assert hello.spec.name == "hello.py"


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("--idd x -- true", "no such option: --idd"),
        ("-- 'true", "invalid shell quoting"),
        ("missing.py", "missing.py"),
        ("--help", "this line does not define a job"),
    ],
)
def test_a_mistake_names_its_line_and_nothing_is_submitted(shell: Shell, here: Path, line: str, told: str) -> None:
    (here / "night.txt").write_text(f"hello.py\n{line}\n")
    said = shell.run("transaction", "night.txt")
    assert said.code == 2
    assert f"line 2 of night.txt: {line}\n" in said.err
    assert told in said.err
    assert shell.store.jobs == {}


def test_a_file_without_jobs_and_none_at_all_are_told(shell: Shell, here: Path) -> None:
    (here / "empty.txt").write_text("# nothing\n")
    assert "empty.txt contains no jobs" in shell.run("transaction", "empty.txt").err
    assert "nowhere.txt cannot be read: No such file or directory\n" in shell.run("transaction", "nowhere.txt").err


def test_lines_end_as_people_save_them_and_their_words_stay_whole(shell: Shell, here: Path) -> None:
    (here / "mac.txt").write_bytes("--id a -- echo 'x\u2028y\x0cz'\r--id b -- true\r\n--id c -- true".encode())
    assert shell.run("transaction", "mac.txt").out.split() == ["a", "b", "c"]
    assert shell.store.jobs["a"].spec.payload.argv == ("echo", "x\u2028y\x0cz")


def test_a_file_of_another_encoding_is_told_with_what_helps(shell: Shell, here: Path) -> None:
    (here / "old.txt").write_bytes("-- echo Zürich\n".encode("cp1252"))
    said = shell.run("transaction", "old.txt")
    assert (said.code, "old.txt is not UTF-8 text" in said.err, "iconv -f" in said.err) == (2, True, True)


@pytest.mark.parametrize(
    ("text", "argv"),
    [
        ("--id a -- echo issue#12 is fixed # really\n", ("echo", "issue#12", "is", "fixed")),
        ("--id a -- cp notes/C#/a.txt out/\n", ("cp", "notes/C#/a.txt", "out/")),
        ("--id a -- echo one \\\r\n-- echo two\n", ("echo", "one", "--", "echo", "two")),
        ("# no continuation \\\n--id a \\\n  -- true\n", ("true",)),
        ("--id a -- sh -c 'echo $HOME *.txt > “out”'\n", ("sh", "-c", "echo $HOME *.txt > “out”")),
    ],
)
def test_comments_and_continued_lines_are_read_as_in_a_shell(shell, here, text, argv):
    (here / "jobs.txt").write_text(text)
    said = shell.run("transaction", "jobs.txt")
    assert (said.code, said.out, said.err) == (0, "a\n", "")
    assert shell.store.jobs["a"].spec.payload.argv == argv


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("$HOME", "'$HOME' would be passed as plain text, since variables"),
        ('"at $(date)"', "'at $(date)' would be passed as plain text, since variables"),
        ("*.txt", "'*.txt' would be passed as plain text, since file name patterns"),
        ("> out.txt", "'>' would be passed as plain text, since redirections"),
    ],
)
def test_shell_syntax_is_refused(shell, here, words, message):
    (here / "jobs.txt").write_text(f"-- true\n-- echo {words}\n")
    said = shell.run("--quiet", "transaction", "jobs.txt")
    assert (said.code, shell.store.jobs) == (2, {})
    assert f"line 2 of jobs.txt: -- echo {words}\nerror: {message}" in said.err


def test_typographic_quotes_get_one_warning(shell, here):
    (here / "jobs.txt").write_text("-- true \\\n a\n-- echo “a b”\n-- echo “a b”\n")
    said = shell.run("transaction", "jobs.txt")
    assert (said.code, len(shell.store.jobs), said.err.count("\n")) == (0, 3, 1)
    assert said.err.startswith("line 3 of jobs.txt: '“a' starts with a typographic quotation mark")


@pytest.mark.parametrize("encoding", ["UTF-16", "UTF-16LE", "UTF-16BE", "UTF-32"])
def test_a_wide_file_is_not_utf8(shell, here, encoding):
    (here / "wide.txt").write_bytes("-- true\n".encode(encoding))
    said = shell.run("transaction", "wide.txt")
    assert said.code == 2
    assert "wide.txt is not UTF-8 text" in said.err
