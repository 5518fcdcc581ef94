"""A flag between a script's name and ``--`` could be meant for either program, and is refused."""

import shlex

import pytest


@pytest.mark.parametrize(
    ("line", "for_blixard", "for_script"),
    [
        ("run hello.py --name drafts", "run --name drafts hello.py", "run hello.py -- --name drafts"),
        ("run hello.py --help", "run --help hello.py", "run hello.py -- --help"),
        (
            "-q submit --name a.py --warm tool.wasm x '--tag=a b' --own -- y",
            "-q submit --name a.py --warm '--tag=a b' tool.wasm -- x --own y",
            "-q submit --name a.py --warm tool.wasm -- x '--tag=a b' --own y",
        ),
        ("submit clean.sh --here", "submit --here clean.sh", "submit clean.sh -- --here"),
        (
            "schedule add nightly hello.py --every 1h",
            "schedule add nightly --every 1h hello.py",
            "schedule add nightly hello.py -- --every 1h",
        ),
        (
            "trigger add --from github push hello.py --on push",
            "trigger add --from github push --on push hello.py",
            "trigger add --from github push hello.py -- --on push",
        ),
    ],
)
def test_the_error_shows_both_commands(shell, here, line, for_blixard, for_script):
    (here / "clean.sh").write_text("true\n")
    said = shell.run(*shlex.split(line))
    assert (said.code, shell.clients) == (2, [])
    assert f"for Blixard: blixard {for_blixard}; for " in said.err
    assert said.err.endswith(f": blixard {for_script}\n")


def test_a_line_of_a_transaction_is_checked_too(shell, here):
    (here / "jobs.txt").write_text("hello.py --id a\n")
    said = shell.run("transaction", "jobs.txt")
    assert said.code == 2
    assert "for Blixard: --id a hello.py; for hello.py: hello.py -- --id a" in said.err


@pytest.mark.parametrize(
    "line",
    ["--name a hello.py x -- --name b", "--input hello.py --name a -- true", "facts.py:measure a --name a"],
)
def test_other_places_are_unambiguous(shell, line):
    assert shell.run("submit", *line.split()).code == 0
    assert shell.client.requests[0].spec.name == "a"
