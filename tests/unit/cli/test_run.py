"""`run` and `submit`: which words submit what, what is streamed where, and which exit code comes back."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from blixard.cli.interrupts import catch_signals
from blixard.cli.invocation import Invocation
from blixard.cli.main import run_command_line
from blixard.cli.run.running import RunningJob
from blixard.cli.streams import SIGNALS, OutputClosed
from blixard.domain.dependency import On
from blixard.domain.grants import Grants
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.payload import CommandPayload, Encoding, FunctionPayload, ScriptPayload, WasmPayload
from blixard.domain.requirements import Isolation
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_BLOB_BYTES, MIB
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique, UniquePolicy, UniqueScope
from blixard.domain.values.converters import WORD
from blixard.domain.worker import SessionState
from blixard.errors import Forbidden, ServerUnreachable, StoreUnavailable
from blixard.protocol.jobs import (
    CancelReply,
    JobResult,
    LogPageView,
    Reason,
    StreamPage,
    SubmitReply,
    SubmitRequest,
    WhyView,
)
from tests.support.cli import send_when_waiting
from tests.unit.cli.conftest import Shell
from tests.unit.cli.fake_client import Ending, FakeClient, FakeStore
from tests.waiting import PATIENCE

FAILED = OutcomeKind.FAILED
WASM = hashlib.sha256(b"\0asm\x01\0\0\0rest").hexdigest()


@pytest.mark.parametrize(
    ("words", "kind", "name", "arguments"),
    [
        (["hello.py"], ScriptPayload, "hello.py", []),
        (["hello.py", "--", "--n", "3"], ScriptPayload, "hello.py", ["--n", "3"]),
        (["hello.py", "--", "a", "--", "b"], ScriptPayload, "hello.py", ["a", "--", "b"]),
        (["hello.py", "measure", "x", "--", "--n"], ScriptPayload, "hello.py", ["measure", "x", "--n"]),
        (["--name", "mine", "hello.py"], ScriptPayload, "mine", []),
        (["facts.py:measure"], FunctionPayload, "facts.py:measure", [[], {}]),
        (
            ["facts.py:measure", "a b", "3", "[1]", "null", '"3"'],
            FunctionPayload,
            "facts.py:measure",
            [["a b", 3, [1], None, "3"], {}],
        ),
        (
            ["facts.py:measure", "[a].txt", "{b}", '"'],
            FunctionPayload,
            "facts.py:measure",
            [["[a].txt", "{b}", '"'], {}],
        ),
        (["facts.py:measure", "--", "-3", "--x"], FunctionPayload, "facts.py:measure", [[-3, "--x"], {}]),
        (["tool.wasm", "--", "x"], WasmPayload, "tool.wasm", ["x"]),
        (["tool.wasm:add", "1", "2.5"], WasmPayload, "tool.wasm:add", [1, 2.5]),
        (["--", "/bin/ls", "-l"], CommandPayload, "ls", []),
        (["--", "hello.py"], CommandPayload, "hello.py", []),
    ],
)
def test_words_name_what_is_submitted(shell: Shell, words: list[str], kind: type, name: str, arguments: object) -> None:
    said = shell.run("submit", *words)
    assert said.code == 0
    (request,) = shell.client.requests
    assert type(request.spec.payload) is kind
    assert request.spec.name == name
    assert msgspec.json.decode(request.jobs[0].arguments) == arguments
    assert said.out == f"{next(iter(shell.store.jobs))}\n"


@pytest.mark.parametrize(
    ("words", "first_line", "argv", "inputs"),
    [
        (["tools/build.sh", "all"], "echo built", ["sh", "tools/build.sh", "all"], ["tools/build.sh"]),
        (["./tools/build.sh"], "#! /bin/bash -e \r", ["/bin/bash", "-e", "tools/build.sh"], ["tools/build.sh"]),
        (["tools/report"], "#!/usr/bin/env -S p -u", ["/usr/bin/env", "-S p -u", "tools/report"], ["tools/report"]),
        (["{here}/tools/a.sh"], "", ["sh", "a.sh"], ["a.sh"]),
        (["--input", "tools/a.sh", "tools/a.sh"], "", ["sh", "tools/a.sh"], ["tools/a.sh"]),
        (["--here", "tools/a.sh"], "", ["sh", "tools/a.sh"], []),
        (["--allow-write", ".", "tools/a.sh"], "", ["sh", "tools/a.sh"], []),
        (["--allow-write", "tools", "tools/a.sh"], "", ["sh", "tools/a.sh"], ["tools/a.sh"]),
    ],
    ids=lambda value: " ".join(value)[:60] if isinstance(value, list) else None,
)
def test_a_script_goes_with_the_program_that_reads_it(
    shell: Shell, here: Path, words: list[str], first_line: str, argv: list[str], inputs: list[str]
) -> None:
    name = next(word for word in argv if word.endswith((".sh", "report"))).rpartition("/")[2]
    script = here / "tools" / name
    script.parent.mkdir()
    script.write_text(f"{first_line}\n")
    said = shell.run("submit", *(word.format(here=here) for word in words))
    assert said.code == 0, said.err
    (request,) = shell.client.requests
    assert request.spec.payload == CommandPayload(argv=tuple(argv))
    assert request.spec.name == name
    assert [file.path for file in request.jobs[0].inputs] == inputs


async def _refuse(*_: object, **__: object) -> None:
    raise Forbidden("this requires a token with the scope `read`")


def _hide_all(client: FakeClient) -> None:
    """Answer as a server does to a token that may submit and not read."""
    for name in ("job", "jobs", "why", "workers", "logs", "result", "wait", "batch", "batch_results", "stream"):
        setattr(client, name, _refuse)


def test_what_is_stored_is_no_failure_because_it_cannot_be_read(shell: Shell, here: Path) -> None:
    """A script would submit it again."""
    shell.on_connect = _hide_all
    said = shell.run("submit", "--id", "x", "--", "true")
    assert (said.code, said.out) == (0, "x\n")
    assert (
        "x is stored, but its worker could not be determined: this requires a token with the scope `read`" in said.err
    )
    said = shell.run("run", "--id", "y", "--", "true")
    assert (said.code, said.err.splitlines()[0]) == (
        125,
        (
            "error: y was submitted and will run, but its result cannot be read: "
            "this requires a token with the scope `read`"
        ),
    )
    (here / "list.txt").write_text("a\n")
    assert shell.run("map", "facts.py:measure", "list.txt").code == 2
    assert set(shell.store.jobs) == {"x", "y"}  # code 2: nothing was submitted


def test_typed_functions_get_their_words_as_they_were_written(shell: Shell, here: Path) -> None:
    source = "import blixard\napp = blixard.App('x', encoding='typed')\n@app.job\ndef f(x): ...\ndef g(x): ...\n"
    (here / "typed.py").write_text(source)
    for words, encoding, arguments in (
        (["typed.py:f", "0.10"], Encoding.TYPED, [{WORD: "0.10"}]),
        (["typed.py:g", "0.10"], Encoding.JSON, [0.1]),
        (["--typed", "typed.py:g", "0.10"], Encoding.TYPED, [{WORD: "0.10"}]),
    ):
        assert shell.run("submit", *words).code == 0
        request = shell.client.requests[-1]
        assert isinstance(request.spec.payload, FunctionPayload)
        assert request.spec.payload.encoding is encoding
        assert msgspec.json.decode(request.jobs[0].arguments) == [arguments, {}]
    said = shell.run("submit", "--typed", "--", "true")
    assert (said.code, said.err.splitlines()[0]) == (2, "error: --typed applies only to functions: FILE.py:FUNCTION")


def test_the_payload_refers_to_blobs_that_are_stored(shell: Shell) -> None:
    for words in (["hello.py"], ["facts.py:measure"], ["tool.wasm"]):
        shell.run("submit", *words)
        payload = shell.client.requests[0].spec.payload
        match payload:
            case ScriptPayload(path=path, bundle=digest):
                assert path == "hello.py"
            case FunctionPayload(function=function, bundle=bundle):
                assert function == "facts:measure"
                digest = str(bundle)
            case WasmPayload(module=digest):
                assert digest == WASM
        assert digest in shell.store.blobs
    shell.run("submit", "--", "ls", "-l", "a b")
    assert shell.client.requests[0].spec.payload == CommandPayload(argv=("ls", "-l", "a b"))


def test_every_option_reaches_the_job(shell: Shell, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FROM_SHELL", "inherited")
    (here / "sub").mkdir()
    (here / "sub/in.csv").write_text("1,2")
    said = shell.run(
        "submit", "--isolation", "minimal", "--timeout", "5m", "--retries", "2",
        "--name", "report", "--tag", "a", "--tag", "b",
        "--queue", "night", "--priority", "7", "--cpus", "1.5", "--memory", "2GiB",
        "--label", "zone=a", "--allow-read", "sub",
        "--allow-write", "/tmp", "--allow-net", "--env", "LEVEL=2", "--env", "FROM_SHELL", "--env", "EMPTY=",
        "--input", "sub/in.csv", "--input", str(here / "facts.py"), "--id", "my-job", "hello.py",
    )  # fmt: skip
    assert said.out == "my-job\n"
    (request,) = shell.client.requests
    spec, job = request.spec, request.jobs[0]
    assert spec.requirements.isolation is Isolation.MINIMAL
    assert (spec.timeout, spec.retry.retries, spec.name, spec.tags, spec.queue) == (
        300.0,
        2,
        "report",
        ("a", "b"),
        "night",
    )
    assert (spec.requirements.cpus, spec.requirements.memory_mb, spec.requirements.labels) == (1.5, 2048, {"zone": "a"})
    assert (spec.grants.read, spec.grants.write, spec.grants.network) == ((str(here / "sub"),), ("/tmp",), True)
    assert spec.environment == {"LEVEL": "2", "FROM_SHELL": "inherited", "EMPTY": ""}
    assert (job.id, job.priority) == ("my-job", 7)
    assert [item.path for item in job.inputs] == ["facts.py", "sub/in.csv"]
    assert shell.store.blobs[job.inputs[1].digest] == b"1,2"


def test_a_granted_path_may_have_a_place_of_its_own(shell: Shell, here: Path) -> None:
    for name in ("data", "a:"):
        (here / name).mkdir()
    (here / "a:/b").write_text("")  # what exists is a path, whatever it looks like
    assert shell.run("submit", "--allow-read", "data:/srv/data/", "--allow-write", "a:/b", "hello.py").code == 0
    sandboxed = shell.client.requests[-1].spec
    assert shell.run("submit", "--clean-env", "--allow-read", "data:/", "tool.wasm").code == 0
    module = shell.client.requests[-1].spec
    data = str(here / "data")
    assert (sandboxed.grants.read, sandboxed.grants.write) == ((data,), (str(here / "a:/b"),))
    assert sandboxed.grants.places == {data: "/srv/data"}
    assert (module.grants, module.clean_environment) == (Grants(read=(data,), places={data: "/"}), True)


def test_a_job_may_be_told_when_to_run(shell: Shell, here: Path) -> None:
    del here
    shell.run("submit", "--at", "2026-12-24T18:00:00+01:00", "hello.py")
    first = shell.client.requests[-1].jobs[0]
    shell.run("submit", "--delay", "2h", "hello.py")
    second = shell.client.requests[-1].jobs[0]
    assert (first.run_at, first.delay) == (1_798_131_600_000_000, None)
    assert (second.run_at, second.delay) == (None, 7200.0)


def test_a_job_may_hold_a_unique_key(shell: Shell, here: Path) -> None:
    del here
    shell.run("submit", "--unique-key", "k", "hello.py")
    assert shell.client.requests[-1].jobs[0].unique == Unique(key="k")
    shell.run("submit", "--unique-key", "k", "--unique-scope", "1h", "--unique-policy", "reject", "hello.py")
    wanted = Unique(key="k", scope=UniqueScope.TIME, seconds=3600.0, policy=UniquePolicy.REJECT)
    assert shell.client.requests[-1].jobs[0].unique == wanted


def test_a_job_may_wait_for_others(shell: Shell, here: Path) -> None:
    del here
    words = ["--after", "a", "--after", "b", "--after-failed", "c", "--after-ended", "d"]
    said = shell.run("submit", "--id", "e", *words, "hello.py")
    assert "the job is waiting for its dependencies" in said.err
    after = [(item.job, item.on) for item in shell.client.requests[-1].jobs[0].after]
    assert after == [("a", On.COMPLETED), ("b", On.COMPLETED), ("c", On.FAILED), ("d", On.ENDED)]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--unique-scope", "1h", "hello.py"], "--unique-scope requires --unique-key"),
        (["--unique-key", "k", "--unique-scope", "soon", "hello.py"], "--unique-scope"),
        (["--after", "no id!", "hello.py"], "invalid --after 'no id!'"),
        (["--after", "a", "--after-ended", "a", "hello.py"], "--after-ended and --after both specify a"),
        (["--at", "tomorrow", "hello.py"], "--at: 'tomorrow' is not a valid timestamp"),
        (["--delay", "soon", "hello.py"], "--delay"),
        (["--delay", "1h", "--at", "2026-12-24T18:00:00Z", "hello.py"], "--at and --delay cannot be combined"),
        ([], "nothing to run"),
        (["--"], "nothing to run"),
        (["ls"], "not a .py or .wasm file"),
        (["ls", "src"], "blixard run -- ls src"),
        (["ls", "a b", "*.py"], "blixard run -- ls 'a b' '*.py'\n"),
        (["cd src && rm -f *"], "a quoted command line requires a shell: -- sh -c 'cd src && rm -f *'"),
        (["curl http://localhost/a | wc -c"], "-- sh -c 'curl http://localhost/a | wc -c'"),
        (["hello.sh", "a b", "$(ls)"], "blixard run -- hello.sh 'a b' '$(ls)'"),
        (["facts.py", "measure", "a"], "blixard run facts.py:measure a"),
        (["."], "specify a file in the directory, such as ./facts.py"),
        (["src/shop", "a b"], "--here --env PYTHONPATH=src -- python -m shop 'a b'"),
        (
            ["\u2014timeout", "5", "hello.py"],
            "'\u2014timeout' starts with a typographic dash; type it as --timeout",
        ),
        (["\u2013-timeout", "5", "hello.py"], "type it as --timeout"),
        (["\u2013", "ls"], "type it as --\n"),
        (["-\u2013", "ls"], "type it as --\n"),
        (["\u201chello.py\u201d"], "use a plain ' or \""),
        (["hello.py\u00a0--timeout"], "contains a no-break space"),
        (["--warm", "fork", "hello.py"], "write --warm=fork"),
        (["-it", "--", "bash"], "hint: for a terminal: blixard sandbox create"),
        (["-e", "A=1", "--", "env"], "hint: for an environment variable: --env NAME=VALUE"),
        (["hello.py", "-e", "3"], "hello.py -- -e"),
        (["facts.py", "--n", "3"], " facts.py -- --n;"),
        (["--timout", "3", "hello.py"], "hint: did you mean --timeout? "),
        (["hello.py", "--retry", "3"], "hint: did you mean --retries or --retry-on? "),
        (["--zzz", "--", "ls"], "lists all options; put a command"),
        (["-m", "shop"], "--here -- python -m MODULE"),
        (["notes.txt", "all"], "blixard run --here -- PROGRAM notes.txt all"),
        (["facts:measure", "a"], "blixard run facts.py:measure a"),
        (["facts.py::measure", "a"], "blixard run facts.py:measure a"),
        (["tools.facts:measure"], "blixard run tools/facts.py:measure"),
        (["--memory", "3", "hello.py"], "at least 16"),
        (["missing.py"], "no such file: missing.py"),
        (["missing.wasm"], "file not found: missing.wasm"),
        (["facts.py", "measure", "a"], "facts.py:measure a; for the argument: blixard run facts.py -- measure a"),
        (["hello.py", "--n", "3"], "no such option: --n"),
        (["facts.py:"], "missing function name"),
        (["facts.py:mesure"], "has no function 'mesure'"),
        (["tool.wasm:add", "x"], "not a number"),
        (["text.wasm"], "not a WebAssembly module"),
        (["--timeout", "-1", "hello.py"], "--timeout: '-1'"),
        (["--timeout", "0", "hello.py"], "timeout must be greater than 0"),
        (["--timeout", "1y", "hello.py"], "unknown unit 'y'"),
        (["--retries", "-1", "hello.py"], "retries must be between 0 and 1000, got -1"),
        (["--retries", "many", "hello.py"], "--retries"),
        (["--isolation", "none", "hello.py"], "'none'"),
        (["--memory", "lots", "hello.py"], "--memory: 'lots'"),
        (["--cpus", "0", "hello.py"], "cpus must be greater than 0"),
        (["--env", "NOT_SET_ANYWHERE", "hello.py"], "NOT_SET_ANYWHERE is not set in this shell"),
        (["--env", "=x", "hello.py"], "invalid environment variable name"),
        (["--label", "=a", "hello.py"], "not of the form NAME=VALUE"),
        (["--allow-read", "nowhere", "hello.py"], "no such file or directory"),
        (["--allow-write", "nowhere", "hello.py"], "for a new directory: mkdir -p /"),
        (["--allow-read", "/", "hello.py"], "root directory"),
        (["--allow-read", "nowhere:/data", "hello.py"], "no such file or directory"),
        (["--allow-read", "facts.py:/usr/x", "hello.py"], "cannot be mounted at /usr/x, which is reserved"),
        (["--allow-read", "facts.py:/", "hello.py"], "cannot be mounted at /,"),
        (["--allow-read", "facts.py:/a", "--allow-read", "hello.py:/a", "hello.py"], "would both be mounted at /a"),
        (["--allow-read", "facts.py:/a", "--allow-write", "facts.py:/b", "hello.py"], "two mount paths: /a and /b"),
        (["--isolation", "minimal", "--allow-read", "facts.py:/a", "hello.py"], "with isolation minimal"),
        (["--clean-env", "hello.py"], "only Wasm modules"),
        (["--input", "nowhere", "hello.py"], "file not found: nowhere"),
        (["--input", ".", "hello.py"], "name the files and subdirectories"),
        (["--allow-read", "src,facts.py", "hello.py"], "--allow-read PATH --allow-read PATH"),
        (["--input", "facts.py", "--input", "./facts.py", "hello.py"], "would both be placed at facts.py"),
        (["--include", "x", "--", "ls"], "--include applies only to Python code"),
        (["--id", "", "hello.py"], "id must be 1 to 255 characters long, got 0"),
        (["--id", "x" * 256, "hello.py"], "id must be 1 to 255 characters long, got 256"),
        (["--id", "a b", "hello.py"], "'a b': use letters"),
        (["--name", "x" * 256, "hello.py"], "name must be 1 to 255 characters long, got 256"),
        (["facts.py:measure", "x" * 1024 * 1024], "MAX_ARGUMENTS_BYTES"),
        (["--", "ls", "a\0b"], "command"),
        (["--", "ls", "\udcff"], "is not UTF-8 text"),
        (["facts.py:measure", "\udcff"], "is not UTF-8 text"),
        (["--env", "X=\udcff", "hello.py"], "is not UTF-8 text"),
    ],
    ids=lambda value: " ".join(value)[:60] if isinstance(value, list) else None,
)
@pytest.mark.parametrize("command", ["run", "submit"])
def test_a_mistake_submits_nothing_and_is_told_in_one_error(
    shell: Shell, here: Path, command: str, words: list[str], message: str
) -> None:
    (here / "notes.txt").write_text("a note")
    (here / "src/shop").mkdir(parents=True)
    (here / "src/shop/__main__.py").touch()
    (here / "text.wasm").write_text("(module)")
    said = shell.run(command, *words)
    assert said.code == 2
    assert said.out == ""
    assert said.err.startswith("error: ")
    assert message in said.err
    assert "Traceback" not in said.err
    assert shell.store.jobs == {}


def test_output_is_streamed_to_its_own_streams_and_the_result_comes_last(shell: Shell) -> None:
    output = (("stdout", b"one\n"), ("stderr", b"warning\n"), ("stdout", b"tw"), ("stdout", b"o\n"))
    shell.runner = lambda spec, job: Ending(result={"size": 3}, output=output)
    said = shell.run("run", "facts.py:measure", "abc")
    assert (said.code, said.out, said.err) == (0, 'one\ntwo\n{"size":3}\n', "warning\n")


@pytest.mark.usefixtures("here")
@pytest.mark.parametrize(("exit_code", "told"), [(0, 125), (3, 3)])
def test_output_that_is_lost_makes_no_success(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], exit_code: int, told: int
) -> None:
    async def cut(*_: object, **__: object) -> LogPageView:
        return LogPageView(attempt=1, entries=[], offset=1, ended=True, dropped=7)

    outcome = FAILED if exit_code else OutcomeKind.COMPLETED
    client = FakeClient(FakeStore(), lambda spec, job: Ending(outcome=outcome, exit_code=exit_code))
    monkeypatch.setattr(client, "logs", cut)
    assert run_command_line(["run", "hello.py"], Invocation(lambda config: client)) == told
    assert ("some of its output is missing" in capsys.readouterr().err) == (not exit_code)


@pytest.mark.usefixtures("here")
def test_output_that_is_no_text_passes_through(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    client = FakeClient(FakeStore(), lambda spec, job: Ending(output=(("stdout", b"\xff\x00\xfe"),)))
    assert run_command_line(["run", "hello.py"], Invocation(lambda config: client)) == 0
    assert capsysbinary.readouterr().out == b"\xff\x00\xfe"


@pytest.mark.parametrize(
    ("ending", "code", "message"),
    [
        (Ending(exit_code=0), 0, ""),
        (Ending(exit_code=None), 0, ""),
        (Ending(outcome=FAILED, exit_code=3), 3, "failed: exit code 3"),
        (Ending(outcome=FAILED, exit_code=137), 137, "failed: killed by SIGKILL"),
        (Ending(outcome=FAILED, exit_code=None), 1, "failed"),
        (Ending(outcome=FAILED, exit_code=0), 1, "failed"),
        (Ending(outcome=OutcomeKind.TIMED_OUT, exit_code=137), 124, "ran longer than its timeout"),
        (Ending(outcome=OutcomeKind.LOST, exit_code=None), 125, "lost its worker"),
        (Ending(outcome=OutcomeKind.CANCELLED, exit_code=None), 130, "was cancelled"),
    ],
)
def test_the_exit_code_tells_how_the_job_ended(shell: Shell, ending: Ending, code: int, message: str) -> None:
    shell.runner = lambda spec, job: ending
    said = shell.run("run", "hello.py")
    assert said.code == code
    assert message in said.err
    assert bool(message) == said.err.startswith("error: job ")


TRACEBACK = 'Traceback (most recent call last):\n  File "facts.py", line 2, in measure\nValueError: no good\n'


@pytest.mark.parametrize("written", [b"", TRACEBACK.encode()], ids=["not written by the job", "written by the job"])
def test_a_traceback_is_shown_once(shell: Shell, written: bytes) -> None:
    error = AttemptError(type="ValueError", message="no good", traceback=TRACEBACK, hint="try another")
    output = (("stderr", written),) if written else ()
    shell.runner = lambda spec, job: Ending(outcome=FAILED, exit_code=1, error=error, output=output)
    said = shell.run("run", "facts.py:measure")
    assert said.code == 1
    assert said.err.count("Traceback (most recent call last)") == 1
    assert "error: job " in said.err
    assert "failed: ValueError: no good\nhint: try another" in said.err


def test_an_error_starts_on_a_line_of_its_own(shell: Shell) -> None:
    shell.runner = lambda spec, job: Ending(outcome=FAILED, exit_code=1, output=(("stderr", b"no end of line"),))
    assert "no end of line\nerror: job" in shell.run("run", "hello.py").err


@pytest.mark.parametrize(
    "error", [ServerUnreachable("no answer from http://x"), StoreUnavailable("cannot open blixard.db")]
)
def test_no_store_is_125(shell: Shell, error: ServerUnreachable) -> None:
    shell.on_connect = lambda client: setattr(client, "open_error", error)
    said = shell.run("run", "hello.py")
    assert (said.code, said.out, said.err) == (125, "", f"error: {error.message}\n")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_signal_cancels_the_job_and_waits_for_it(shell: Shell, number: signal.Signals, code: int) -> None:
    shell.runner = lambda spec, job: None
    shell.on_connect = lambda client: send_when_waiting(client, number)
    said = shell.run("run", "hello.py")
    assert said.code == code
    assert "press Ctrl-C again to exit immediately" in said.err
    assert [job.state for job in shell.store.jobs.values()] == [JobState.CANCELLED]


def test_a_signal_leaves_the_job_of_somebody_else_that_holds_the_unique_key(shell: Shell) -> None:
    shell.run("submit", "--id", "other", "--unique-key", "k", "hello.py")
    shell.runner = lambda spec, job: None

    async def find_held(request: SubmitRequest) -> SubmitReply:
        return SubmitReply(ids=["other"], created=0)

    def connect(client: FakeClient) -> None:
        client.submit_many = find_held  # type: ignore[method-assign, assignment]  # as the store answers
        send_when_waiting(client, signal.SIGINT)

    shell.on_connect = connect
    said = shell.run("run", "--unique-key", "k", "hello.py")
    assert (said.code, shell.store.jobs["other"].state) == (130, JobState.IN_PROGRESS)
    assert "other was submitted by another process, so it is not cancelled" in said.err


def test_a_signal_that_our_caller_ignores_stays_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    async def names() -> list[str]:
        with catch_signals():
            loop = asyncio.get_running_loop()
            return [name for name in SIGNALS if loop.remove_signal_handler(signal.Signals[name])]

    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert asyncio.run(names()) == ["SIGINT", "SIGTERM"]
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


def test_submit_says_how_the_job_will_run(shell: Shell) -> None:
    said = shell.run("submit", "hello.py")
    job_id = said.out.strip()
    assert said.err == (f"pending; no server is running: `blixard serve` or `blixard wait {job_id}` will run it\n")
    assert shell.run("-q", "submit", "hello.py").code == 0
    assert "no worker is online" in shell.run("--server", "http://127.0.0.1:1", "submit", "hello.py").err


@pytest.mark.parametrize("state", [JobState.PENDING, JobState.COMPLETED, JobState.FAILED])
def test_repeated_submit_reports_the_existing_job(shell: Shell, state: JobState) -> None:
    command = ("submit", "--id", "once", "hello.py")
    assert "already exists" not in shell.run(*command).err
    shell.store.jobs["once"].state = state
    said = shell.run(*command)
    assert (said.code, said.out) == (0, "once\n")
    assert f"job once already exists; use another --id for a new job\n{state}; " in said.err
    assert ("will run it" in said.err) == (state is JobState.PENDING)
    assert shell.run("-q", *command).err == ""


def test_submit_tells_a_server_whose_worker_is_not_there_yet_from_none(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.cli.invocation.is_served", lambda _: True)
    assert shell.run("submit", "hello.py").err == "pending; no worker is online yet; start one with `blixard worker`\n"


def test_submit_names_what_runs_the_job_also_when_the_server_was_just_killed(shell: Shell) -> None:
    """Its worker is listed until the lease ends."""

    async def why(job_id: str) -> WhyView:
        reason = Reason(code="not_waited_for", text="no program waits for it", unblock="")
        return WhyView(id=job_id, state=JobState.PENDING, summary=reason.text, reasons=[reason])

    shell.store.workers.append(SimpleNamespace(state=SessionState.ONLINE, offer=SimpleNamespace(submitter=None)))
    shell.on_connect = lambda client: setattr(client, "why", why)
    said = shell.run("submit", "hello.py")
    assert f"`blixard wait {said.out.strip()}` will run it" in said.err


def test_a_signal_that_comes_as_the_job_ends_is_no_mistake(shell: Shell) -> None:
    class Late(FakeClient):
        async def cancel(self, job_id: str) -> CancelReply:
            self._end(job_id, Ending(result="in time"))
            return await super().cancel(job_id)

    client = Late(shell.store, lambda spec, job: None)
    send_when_waiting(client, signal.SIGINT)
    assert run_command_line(["run", "hello.py"], Invocation(lambda config: client)) == 130


def test_large_arguments_travel_as_a_blob(shell: Shell) -> None:
    shell.run("submit", "facts.py:measure", "x" * 70_000)
    (job,) = shell.client.requests[0].jobs
    assert job.arguments_blob is not None
    assert msgspec.json.decode(shell.store.blobs[job.arguments_blob]) == [["x" * 70_000], {}]


def test_a_grant_is_not_looked_for_here_when_the_job_runs_elsewhere(shell: Shell) -> None:
    assert shell.run("--server", "http://127.0.0.1:1", "submit", "--allow-read", "/srv/there", "hello.py").code == 0


@pytest.mark.parametrize(
    ("error", "code"),
    [(OutputClosed(), 141), (OSError(errno.ENOSPC, "No space left on device", "standard output"), 125)],
)
def test_output_that_cannot_be_written_cancels_the_job(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, error: Exception, code: int
) -> None:
    def broken(data: bytes) -> None:
        raise error

    monkeypatch.setattr("blixard.cli.run.running.write_out", broken)

    class Slow(FakeClient):
        async def result(self, job_id: str, *, timeout: float | None = None):  # type: ignore[no-untyped-def]  # noqa: ASYNC109  as the base
            job = self.store.jobs[job_id]
            job.ending = Ending(output=(("stdout", b"x"),))
            job.attempt, job.state = 1, JobState.IN_PROGRESS
            await asyncio.Event().wait()

    clients: list[FakeClient] = []

    def connect(config: object) -> FakeClient:
        clients.append(Slow(shell.store))
        return clients[-1]

    assert run_command_line(["run", "hello.py"], Invocation(connect)) == code
    assert [job.state for job in shell.store.jobs.values()] == [JobState.CANCELLED]


def test_clocks_and_retries_reach_the_job(shell: Shell) -> None:
    said = shell.run(
        "submit", "--timeout", "30s", "--heartbeat", "10s", "--expires", "1h",
        "--total-timeout", "2h", "--grace", "0s", "--retries", "3",
        "--retry-on", "ConnectionError", "--retry-on", "ExitCode:75", "--no-retry-on", "TimedOut", "hello.py",
    )  # fmt: skip
    assert said.code == 0
    spec = shell.client.requests[-1].spec
    clocks = (spec.timeout, spec.heartbeat_timeout, spec.expires, spec.total_timeout, spec.grace)
    assert clocks == (30.0, 10.0, 3600.0, 7200.0, 0.0)
    assert (spec.retry.retries, spec.retry.retry_on, spec.retry.no_retry_on) == (
        3,
        ("ConnectionError", "ExitCode:75"),
        ("TimedOut",),
    )


def test_a_start_after_the_total_timeout_is_refused(shell):
    said = shell.run("submit", "--at", "2099-01-01T00:00:00Z", "--total-timeout", "3s", "hello.py")
    assert (said.code, "ends before run_at" in said.err) == (2, True)


def test_the_waits_between_retries_reach_the_job(shell: Shell) -> None:
    waits = ["--retry-delay", "10s", "--retry-factor", "1", "--retry-max-delay", "1m", "--retry-jitter", "0"]
    assert shell.run("submit", "--retries", "5", *waits, "hello.py").code == 0
    assert shell.client.requests[-1].spec.retry == RetryPolicy(retries=5, delay=10, factor=1, max_delay=60, jitter=0)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--retry-delay", "10s", "hello.py"], "--retry-delay has no effect without --retries"),
        (["--retries", "1", "--retry-delay", "soon", "hello.py"], "--retry-delay"),
        (["--retries", "1", "--retry-delay", "1h", "hello.py"], "greater than max_delay"),
        (["--retries", "1", "--retry-factor", "0.5", "hello.py"], "factor must be between 1 and 100, got 0.5"),
        (["--heartbeat", "soon", "--", "true"], "--heartbeat"),
        (["--expires", "soon", "hello.py"], "--expires"),
        (["--timeout", "3h", "--total-timeout", "2h", "hello.py"], "greater than total_timeout"),
        (["--grace", "2h", "hello.py"], "grace must be between 0 and 3600 s, got 7200"),
        (["--retry-on", "ValueError", "hello.py"], "retries is 0"),
        (["--retries", "1", "--retry-on", "no class", "hello.py"], "invalid exception class name"),
    ],
)
def test_a_wrong_clock_or_retry_submits_nothing(shell: Shell, words: list[str], told: str) -> None:
    said = shell.run("submit", *words)
    assert said.code == 2
    assert told in said.err
    assert not shell.store.jobs


async def test_why_it_waits_is_told_once_our_own_worker_is_there(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Until then the store says that nobody waits for the job, which is not so."""
    codes = iter(["not_waited_for", "not_waited_for", "no_fitting_worker"])

    class Waiting(FakeClient):
        async def why(self, job_id: str) -> WhyView:
            code = next(codes)
            reason = Reason(code=code, text=code, unblock="patience")
            return WhyView(id=job_id, state=JobState.PENDING, summary=code, reasons=[reason])

    monkeypatch.setattr("blixard.cli.run.running.EXPLAIN_AFTER_SECONDS", 0.0)
    await RunningJob(Waiting(FakeStore()), "job_1")._explain_waiting()
    assert capsys.readouterr().err == "job_1 is pending: no_fitting_worker\nto unblock it: patience\n"


def test_who_holds_a_unique_key_is_told(shell: Shell) -> None:
    async def find_held(request: SubmitRequest) -> SubmitReply:
        return SubmitReply(ids=["other"], created=0)

    shell.on_connect = lambda client: setattr(client, "submit_many", find_held)
    said = shell.run("submit", "--unique-key", "k", "hello.py")
    assert (said.code, said.out) == (0, "other\n")
    assert "job other already holds the unique key 'k'" in said.err


def test_a_long_argument_is_not_taken_for_a_file(shell: Shell) -> None:
    """Asking the system for a file of such a name is an error, after the job was submitted."""
    said = shell.run("run", "--", "sh", "-c", f"echo {'x' * 300}")
    assert (said.code, said.err) == (0, "")


def test_a_generator_whose_reader_has_left_is_cancelled(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """As by `blixard run prices.py:watch | head -1`: it may yield for days."""

    def left(text: str) -> None:
        raise OutputClosed

    class Endless(FakeClient):
        async def stream(self, job_id: str, *, after: int = 0, since: int = 0, wait: float = 0.0) -> StreamPage:
            return StreamPage(id=job_id, attempt=1, values=[msgspec.Raw(b"1")], position=after + 1, ended=False)

        async def result(self, job_id: str, *, timeout: float | None = None) -> JobResult:  # noqa: ASYNC109  as the base
            async with asyncio.timeout(PATIENCE):
                return await super().result(job_id)

    monkeypatch.setattr("blixard.cli.run.running.print_line", left)
    Path("prices.py").write_text("def watch():\n    while True:\n        yield 1\n")
    client = Endless(shell.store, lambda spec, job: None)
    assert run_command_line(["run", "prices.py:watch"], Invocation(lambda config: client)) == 141
    assert [job.state for job in shell.store.jobs.values()] == [JobState.CANCELLED]


@pytest.mark.parametrize("command", ["run", "submit"])
def test_an_input_that_is_too_large_is_named_with_its_size(shell: Shell, here: Path, command: str) -> None:
    os.truncate(os.open(here / "disk.img", os.O_CREAT | os.O_WRONLY), MAX_BLOB_BYTES + MIB)
    said = shell.run(command, "--input", "disk.img", "hello.py")
    assert said.code == 2
    assert "--input: disk.img is 32,769 MiB; the limit is 32,768 MiB" in said.err
    assert "--allow-read disk.img" in said.err


@pytest.mark.parametrize(("image", "expected"), [([], Isolation.MAXIMUM), (["--image", "mine"], None)])
def test_no_machine_with_the_default_image_is_started_for_a_job_that_names_another(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, image: list[str], expected: Isolation | None
) -> None:
    seen = []
    monkeypatch.setattr(Invocation, "expect_worker", lambda _, expects, **__: seen.append(expects))
    monkeypatch.setattr("blixard.cli.commands.run.ensure_image", lambda *_: True)
    shell.run("run", "--isolation", "maximum", *image, "--", "true")
    assert seen == [expected]


@pytest.mark.parametrize("command", ["run", "submit", "sandbox create", "schedule add nightly"])
def test_env_file_gets_a_hint_to_env_and_secret(shell, command):
    said = shell.run(*command.split(), "--env-file", ".env")
    assert (said.code, "--env NAME=VALUE" in said.err, "--secret NAME" in said.err) == (2, True, True)
