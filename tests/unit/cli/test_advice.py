"""Hints from `run` and similar commands, for jobs that lack something and for mistaken command lines."""

from __future__ import annotations

import datetime as dt
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from blixard.cli.full_disk import report_store_problem
from blixard.domain.event import EventType
from blixard.errors import ServerUnreachable, StoreFull, StoreUnavailable
from blixard.protocol.events import StreamEvent
from blixard.protocol.system import Health
from blixard.protocol.webhooks import AddWebhookReply, AddWebhookRequest, WebhookState, WebhookView
from tests.support.cli import FAILED
from tests.unit.cli.conftest import Shell
from tests.unit.cli.fake_client import Ending, FakeClient, FakeStore


@pytest.mark.parametrize(
    ("code", "found"),
    [
        ("Path('.').glob('*.csv')", "'*.csv', such as a.csv"),
        ("Path().rglob('*.csv')", "'**/*.csv', such as a.csv"),
        ("Path('data').iterdir()", "'data/*', such as data/b.csv"),
        ("glob.glob('data/*')", "'data/*', such as data/b.csv"),
        ("iglob('*.csv')", "'*.csv', such as a.csv"),
        ("os.listdir('.')", "'*', such as "),
        ("os.listdir()", "'*', such as "),
        ("glob.glob('*.txt')", ""),
        ("glob.glob('/usr/*')", ""),
        ("os.listdir(where)", ""),
        ("somewhere.glob('*.csv')", ""),
    ],
)
def test_a_search_that_finds_only_the_user_s_files_is_told(shell: Shell, here: Path, code: str, found: str) -> None:
    (here / "data").mkdir()
    for name in ("a.csv", "data/b.csv"):
        (here / name).touch()
    (here / "look.py").write_text(f"from glob import iglob\ndef f():\n    return list({code})\n")
    said = shell.run("submit", "look.py:f").err
    assert f"look.py searches for {found}" in said if found else "searches for" not in said
    assert "searches for" not in shell.run("submit", "--here", "look.py:f").err
    assert "searches for" not in shell.run("-q", "submit", "look.py:f").err


def test_a_search_of_an_imported_module_is_told(shell: Shell, here: Path) -> None:
    (here / "a.csv").touch()
    (here / "tables.py").write_text("import glob\ndef count():\n    return len(glob.glob('*.csv'))\n")
    (here / "look.py").write_text("import tables\nprint(tables.count())\n")
    assert "tables.py searches for '*.csv', such as a.csv" in shell.run("submit", "look.py").err


@pytest.mark.parametrize(
    ("code", "wanted", "item"),
    [
        ("(HERE / 'conf').glob('*.ini')", "'conf/*.ini'", "conf"),
        ("Path(__file__).resolve().parent.rglob('*.ini')", "'**/*.ini'", "conf"),
        ("os.listdir(os.path.join(os.path.dirname(os.path.abspath(__file__)), 'conf'))", "'conf/*'", "conf"),
        ("glob.glob(str(HERE / '*.txt'))", "'*.txt'", "a.txt"),
        ("(HERE / 'conf').glob('*.csv')", "", ""),
        ("(HERE / 'b.py').parent.glob('*.py')", "", ""),
    ],
)
def test_a_search_beside_the_code_is_told_what_does_not_travel(
    shell: Shell, here: Path, code: str, wanted: str, item: str
) -> None:
    (here / "src/conf").mkdir(parents=True)
    for name in ("a.txt", "conf/a.ini", "b.py"):
        (here / "src" / name).touch()
    (here / "src/look.py").write_text(f"import b\nHERE = Path(__file__).parent\ndef f():\n    return list({code})\n")
    for target in ("src/look.py", "src/look.py:f"):
        said = shell.run("submit", "--here", target).err
        assert ("searches for" in said) is bool(wanted)
        assert f"look.py searches for {wanted}" in said or not wanted
        assert f"--include {item} " in said or not wanted
        if wanted:
            assert "searches for" not in shell.run("submit", "--include", item, target).err


def test_a_granted_directory_out_is_told_from_the_job_s_own(shell: Shell, here: Path) -> None:
    (here / "out").mkdir()
    told = f"yours is mounted at {here}/out"
    assert told in shell.run("submit", "--allow-write", "out/", "--", "touch", "out/x").err
    assert told not in shell.run("submit", "--allow-write", "out", "--", "touch", f"{here}/out/x").err
    assert told not in shell.run("submit", "--allow-write", ".", "--", "touch", "out/x").err


@pytest.mark.parametrize(
    ("words", "said", "hint"),
    [
        (["--", "cat", "hello.py"], "cat: hello.py: No such file or directory", "--input hello.py"),
        (
            ["--allow-read", "{here}", "--", "cat", "hello.py"],
            "cat: hello.py: No such file or directory",
            "this file is mounted at /",
        ),
        (
            ["--", "cat", "{here}/hello.py"],
            "cat: {here}/hello.py: No such file or directory",
            "--allow-read {here}/hello.py",
        ),
        (["facts.py:measure", "hello.py"], "No such file or directory: 'hello.py'", "--input hello.py"),
        (["--input", "hello.py", "--", "cat", "hello.py", "x"], "cat: x: No such file or directory", None),
        (["--", "cat", "hello.py"], "out of memory", None),
        (["--", "ls -l | wc"], "there is no program 'ls -l | wc'", "-- sh -c 'ls -l | wc'"),
        (["--", "sh", "-c", "cat <hello.py"], "sh: 1: cannot open hello.py: No such file", "--input hello.py"),
        (
            ["--", "sh", "-c", "cat {here}/hello.py"],
            "cat: {here}/hello.py: No such file",
            "--allow-read {here}/hello.py",
        ),
        (  # the interpreter that speaks has been found
            ["--", sys.executable, "{here}/hello.py"],
            f"{sys.executable}: can't open file '{{here}}/hello.py': [Errno 2] No such file or directory",
            "--allow-read {here}/hello.py",
        ),
        (["--", "{here}/venv/bin/python"], "there is no program '{here}/venv/bin/python'", "--allow-read {here}/venv"),
        (
            ["--", "python", "-m", "tools.x"],
            "/usr/bin/python: No module named tools.x",
            "give it access to the current directory with --here",
        ),
        (["edit.py"], "ModuleNotFoundError: No module named 'facts'", "PYTHONPATH=."),
        (["--here", "--", "python", "-m", "tools.x"], "/usr/bin/python: No module named tools.x", None),
        (
            ["--", "python", "tools"],
            "python: can't open file '/work/tools': No such file",
            "give it access to the current directory with --here",
        ),
        (["--", "sh", "-c", "\u201cecho", "hi\u201d"], "hi\u201d: 1: \u201cecho: not found", "use a plain ' or"),
        (["--", "ls", "\u2013l"], "ls: cannot access '\u2013l': No such file or directory", "type it as -l"),
        (
            ["--here", "--", "touch", "tools/x"],
            "touch: cannot touch 'tools/x': Read-only file system",
            "--allow-write tools",
        ),
        (
            ["--allow-write", "tools", "--", "sh", "-c", "echo > tools/x"],
            "sh: 1: cannot create tools/x: Permission denied",
            "{here}/tools/x is granted, but its permissions deny access",
        ),
        (["--", "touch", "/root/x"], "touch: cannot touch '/root/x': Permission denied", None),
        (["--here", "edit.py"], "OSError: [Errno 30] Read-only file system: 'hello.py'", "--allow-write ."),
        (
            ["--here", "--", "sed", "-i", "s/a/b/", "hello.py"],
            "sed: cannot rename ./sedX: Device or resource busy",
            "--allow-write .",
        ),
        (["--allow-write", ".", "--", "rm", "-r", "out"], "rm: cannot remove 'out': Device or resource busy", None),
        (["--", "touch", "/usr/x"], "touch: cannot touch '/usr/x': Read-only file system", None),
        (["--", "cd", "tools"], "there is no program 'cd'", "-- sh -c 'cd tools'"),
        (["--", "LEVEL=2", "env"], "there is no program 'LEVEL=2'", "-- sh -c 'LEVEL=2 env'"),
        (["--", "git", "log"], "fatal: not a git repository (or any parent up to mount point /)", None),
        (["--", "make"], "make: *** No targets specified and no makefile found.  Stop.", "--here"),
        (["--", "cargo", "build"], "error: could not find `hello.py` in `/work` or any parent directory", "--here"),
        (["--", "sh", "-c", "nothere"], "sh: 1: nothere: not found", None),
    ],
)
def test_a_job_that_misses_a_file_of_its_arguments_is_told_how_to_get_it(
    shell: Shell, here: Path, words: list[str], said: str, hint: str | None
) -> None:
    (here / "tools").mkdir()
    (here / "Makefile").touch()
    (here / "venv" / "bin").mkdir(parents=True)
    for name in ("bin/python", "pyvenv.cfg"):
        (here / "venv" / name).touch()
    (here / "edit.py").touch()
    output = (("stderr", said.format(here=here).encode() + b"\n"),)
    shell.runner = lambda spec, job: Ending(outcome=FAILED, exit_code=1, output=output)
    told = shell.run("run", *(word.format(here=here) for word in words)).err
    assert ("hint: " in told) is (hint is not None)
    assert (hint or "").format(here=here) in told


@pytest.mark.parametrize(
    ("last", "words"),
    [
        ([StoreFull("the disk is full")], "the disk is full; jobs will resume when space is available"),
        (
            [None, *[StoreUnavailable("it is read-only")] * 2],
            "it is read-only; jobs will resume when the store is available again",
        ),
    ],
)
async def test_a_disk_that_takes_nothing_is_told_to_whoever_waits_for_jobs(
    monkeypatch: pytest.MonkeyPatch, last: list[StoreUnavailable | None], words: str
) -> None:
    """The job waits until its end can be stored, which looks as if it hangs."""
    troubles = iter([None, StoreUnavailable("it restarts"), *last])

    class Filling(FakeClient):
        async def health(self) -> Health:
            if trouble := next(troubles):
                raise trouble
            return await super().health()

    monkeypatch.setattr("blixard.cli.full_disk.FIRST_PROBE_SECONDS", 0.0)
    told: list[str] = []
    await report_store_problem(Filling(FakeStore()), told.append)
    assert told == [words]


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["0 2 * * *", "hello.py"], "--cron '0 2 * * *'"),
        (["--cron", "0", "2", "facts.py", "hello.py"], 'quote the whole expression: --cron "0 3 * * *"'),
    ],
)
def test_a_cron_expression_without_its_option_or_quotes_is_recognised(
    shell: Shell, words: list[str], hint: str
) -> None:
    said = shell.run("schedule", "add", "nightly", *words)
    assert said.code == 2
    assert hint in said.err


def test_advice_that_fails_costs_no_answer(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    at = dt.datetime(2026, 11, 24, tzinfo=dt.UTC)

    async def add(request: AddWebhookRequest) -> AddWebhookReply:
        view = WebhookView(
            name=request.name, id="whk_1", url=request.url, events=request.events, job_name=request.job_name,
            state=WebhookState.ACTIVE, cursor=0, delivered=0, attempt=0, problem=None, next_at=None, created_at=at,
        )  # fmt: skip
        return AddWebhookReply(webhook=view, secret="whsec_once")

    async def stream(client: FakeClient, **_: object) -> AsyncIterator[StreamEvent]:
        error = "E: \x1b[31mno\n\tway\x1b(0\x07"
        yield StreamEvent(
            seq=7, job_id="job_1", name="a", type=EventType.FAILED, attempt=1, at=at, worker="w", reason=error
        )

    async def jobs(*_: object, **__: object) -> None:
        raise ServerUnreachable("the server is gone")

    monkeypatch.setattr(FakeClient, "webhooks", SimpleNamespace(add=add))
    monkeypatch.setattr(FakeClient, "stream_events", stream)
    monkeypatch.setattr(FakeClient, "jobs", jobs)
    said = shell.run("webhook", "add", "https://example.com/", "--job-name", "nightly")
    assert (said.code, said.out) == (0, "whsec_once\n")
    said = shell.run("events", "--name", "nightly")
    assert said.code == 0
    # what a job said is last, on one line, and cannot change the terminal
    assert said.out.split("\t")[2:] == ["failed", "job_1", "a", "on w", "E: no way(0\n"]


def test_searches_in_the_main_block_or_a_grant_are_fine(shell, here):
    (state := here / "state").mkdir()
    (state / "a").touch()
    main = "def main(): (Path(__file__).parent / 'state').glob('*')\nif __name__ == '__main__': main(); os.listdir()\n"
    (here / "look.py").write_text(f"def f(): Path({str(state)!r}).glob('*')\n{main}")
    assert "searches for" not in shell.run("submit", "--allow-read", str(state), "look.py:f").err
    assert f"--allow-read {state}" in shell.run("submit", "look.py:f").err
    assert "--include state" in shell.run("submit", "--allow-read", str(state), "look.py:main").err


@pytest.mark.parametrize(
    ("definition", "problem"),
    [
        ("@app.job\ndef f(a, b)", "'b'"),
        ("def f(*args, day)", "'day'"),
        ("def f(**named)", "too many"),
        ("def f(a, /, b=None, *, c=0)", ""),
        ("@inject\ndef f(a, b)", ""),
        ("def f(a, b): pass\nif True:\n    f = partial(f, 1)\ndef g()", ""),
        ("def f(a, b): pass\ntry:\n    from fast import f\nexcept ImportError", ""),
        ("def f(a, b): pass\nif True:\n    def f(a)", ""),
    ],
)
def test_arguments_are_checked_against_the_signature(shell, here, definition, problem):
    (here / "d.py").write_text(f"{definition}: pass\n")
    said = shell.run("--quiet", "submit", "d.py:f", "1")
    assert (said.code, len(shell.store.jobs)) == ((2, 0) if problem else (0, 1))
    assert problem in said.err
