"""Help, versions, tokens, settings, checks, and how errors and bugs are told."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard import App
from blixard.cli import checks
from blixard.cli.checks import Status
from blixard.cli.parsing.quantities import parse_megabytes, parse_seconds
from blixard.cli.parsing.root import COMMANDS
from blixard.errors import (
    BlixardError,
    ConfigError,
    Forbidden,
    InternalError,
    InvalidRequest,
    JobCancelled,
    JobFailed,
    JobTimedOut,
    LeaseLost,
    OutcomeUnknown,
    StoreFull,
    WaitTimedOut,
)
from tests.unit.cli.conftest import Shell

PROGRAM = str(Path(sys.executable).parent / "blixard")
SUBCOMMANDS = [
    *(["token", "create"], ["token", "generate"], ["token", "list"], ["token", "revoke"], ["config", "show"]),
    *(["webhook", n] for n in ["add", "list", "remove", "test", "resume", "deliveries"]),
    *(["trigger", n] for n in ("add", "list", "show", "deliveries", "rotate", "pause", "resume", "remove")),
    *(["schedule", n] for n in ["add", "list", "show", "pause", "resume", "remove", "run", "backfill", "sync"]),
    *(["cluster", n] for n in ("init", "token", "join", "status", "remove", "dev")),
    *(["limit", n] for n in ("set", "list", "remove")),
    *(["queue", n] for n in ("list", "pause", "resume", "set", "unset")),
    *(["function", n] for n in ("pause", "resume", "paused")),
    *(["workers", n] for n in ("drain", "cordon", "uncordon")),
    *(["namespace", n] for n in ("add", "list", "set", "remove")),
    *(["store", "resume"], ["store", "takeover"]),
    *(["quota", "set"], ["quota", "list"]),
    *(["member", n] for n in ("add", "list", "remove")),
    *(["person", n] for n in ("list", "disable", "enable")),
    *(["image", "list"], ["image", "build"], ["image", "prune"]),
    *(["sandbox", n] for n in ("create", "exec", "list", "show", "why", "pause", "resume", "delete", "copy")),
    *(["vm", name] for name in ("setup", "exec", "shell", "pause", "resume", "stop", "snapshot", "fork")),
]


@pytest.mark.integration
@pytest.mark.parametrize(
    "command",
    [
        *(
            [name]
            for name in COMMANDS
            if name
            not in {
                *("token", "config", "image", "vm", "schedule", "webhook", "cluster", "limit", "queue", "secret"),
                *("sandbox", "namespace", "quota", "trigger", "member", "person", "function", "store"),
            }
        ),
        *SUBCOMMANDS,
    ],
)
def test_every_command_has_help_with_an_example(shell: Shell, command: list[str]) -> None:
    said = shell.run(*command, "--help")
    assert said.code == 0
    assert said.out.startswith(f"Usage: blixard {' '.join(command)}")
    assert (
        f"Examples:\n    blixard {' '.join(command)}" in said.out
        or f" {command[-1]}" in said.out.partition("Examples:")[2]
    )
    assert said.err == ""
    assert len(said.out.splitlines()) <= 40
    assert not re.search(r"<\w", said.out)  # Python's types


def test_help_keeps_sentences_whole_and_options_in_order(shell: Shell) -> None:
    assert "secrets are masked" in shell.run("config", "--help").out
    headings = [line for line in shell.run("run", "--help-all").out.splitlines() if line and not line.startswith(" ")]
    assert headings[1:4] == ["Arguments:", "Options:", "Permissions:"]


def test_help_lists_every_command_and_imports_none(shell: Shell) -> None:
    program = (
        "import sys\nfrom blixard.cli.main import run_command_line\nrun_command_line(['--help-all'])\n"
        "light = {'blixard.config', 'blixard.config.locations'}\n"
        "print([m for m in sys.modules.keys() - light if m.split('.')[0] in {'pydantic_settings', 'rich', 'uvicorn', "
        "'httpx', 'apsw', 'asyncio', 'wasmtime'}"
        " or m.startswith(('blixard.cli.commands', 'blixard.client', 'blixard.config'))], file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert all(f"\n  {name} " in done.stdout for name in COMMANDS)
    assert done.stderr == "[]\n"


@pytest.mark.parametrize("command", ["", "run", "map", "submit", "retry", "schedule add", "mcp", "sandbox create"])
def test_help_fits_on_a_screen(shell: Shell, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    short, whole = (shell.run(*command.split(), flag).out for flag in ("--help", "--help-all"))
    assert len(short.splitlines()) <= 40
    assert "--help-all" in short
    options = re.findall(r"^  (?:-\w, )?(--[\w-]+)", short, re.MULTILINE)
    assert set(options) - {"--help-all"} < set(re.findall(r"^  (?:-\w, )?(--[\w-]+)", whole, re.MULTILINE))


@pytest.mark.alone
def test_help_is_quick() -> None:
    """0.3 s is promised, where an interpreter alone takes 0.02 s: that tells how fast this machine is at the moment."""
    times = [(_processor_time(PROGRAM, "--help"), _processor_time(sys.executable, "-c", "pass")) for _ in range(5)]
    best, interpreter = map(min, zip(*times, strict=True))
    assert best < 20 * interpreter


def _processor_time(*words: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(words, check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


@pytest.mark.parametrize(
    ("shell_name", "variables"),
    [
        ("bash", {"COMP_WORDS": "blixard jo", "COMP_CWORD": "1"}),
        ("zsh", {"_TYPER_COMPLETE_ARGS": "blixard jo"}),
        ("fish", {"_TYPER_COMPLETE_ARGS": "blixard jo", "_TYPER_COMPLETE_FISH_ACTION": "get-args"}),
    ],
)
def test_the_shell_completes_commands(shell_name: str, variables: dict[str, str]) -> None:
    environment = {**os.environ, "_BLIXARD_COMPLETE": f"complete_{shell_name}", **variables}
    done = subprocess.run([PROGRAM], env=environment, capture_output=True, text=True, check=False)
    assert "jobs" in done.stdout
    assert "job" in done.stdout
    assert "serve" not in done.stdout


def test_completion_can_be_shown(shell: Shell) -> None:
    # It asks which shell it was started from; without `true` bash would become the program.
    done = subprocess.run(
        ["bash", "-c", '"$0" --show-completion; true', PROGRAM], capture_output=True, text=True, check=False
    )
    assert "_BLIXARD_COMPLETE=complete_bash" in done.stdout


def test_the_version_is_printed_in_three_ways(shell: Shell) -> None:
    text = shell.run("version").out
    assert text.startswith("blixard ")
    assert shell.run("--version").out == text
    assert json.loads(shell.run("version", "--json").out)["version"] in text


def test_a_token_is_printed_once_and_alone_on_standard_output(shell: Shell) -> None:
    said = shell.run("token", "create", "laptop", "--scope", "read", "--scope", "submit", "--expires", "30d")
    assert (said.code, said.out) == (0, "blx_secret\n")
    assert "not be shown again" in said.err
    assert json.loads(shell.run("token", "list", "--json").out)[0]["scopes"] == ["read", "submit"]
    listed = shell.run("token", "list").out
    assert "blx_secret" not in listed
    assert "valid" not in listed.splitlines()[0]
    assert shell.run("token", "revoke", "token_0").out == "token_0\trevoked\n"
    assert "\trevoked\t" in shell.run("token", "list").out


def test_a_token_is_revoked_by_a_unique_name(shell: Shell) -> None:
    for name in ("my ci", "my ci", "token_0"):
        shell.run("token", "create", name, "--scope", "read")
    refused = shell.run("token", "revoke", "my ci")
    assert refused.code != 0
    assert "token_0, token_1" in refused.err
    assert shell.run("token", "revoke", "token_0").out == "token_0\trevoked\n"
    assert shell.run("token", "revoke", "my ci").out == "token_1\trevoked\n"


def test_a_key_for_clients_of_e2b_looks_like_theirs_and_may_submit(shell: Shell) -> None:
    said = shell.run("token", "create", "agents", "--e2b")
    assert re.fullmatch(r"e2b_[0-9a-f]+\n", said.out)
    assert "(editor, E2B only)" in said.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["token", "create"], "missing argument 'NAME'"),
        (["token", "create", "x"], "either a role or scopes must be specified"),
        (["token", "create", "x", "--scope", "all"], "'all' is not one of"),
        (["token", "create", "x", "--scope", "read", "--expires", "soon"], "--expires: 'soon'"),
        (["token", "generate", "--file", "."], "is a directory"),
        (["token", "revoke", "nope"], "token 'nope' not found"),
        (["config", "shw"], "no such command"),
        (["sandbox", "exec", "report", "cat", "sales.csv"], "sandbox exec NAME -- ls -l"),
        (["sandbox", "exec", "report", "ls", "-l"], "put the command after `--`"),
        (["serve", "--port", "99999"], "out of range"),
        (["worker", "--label", "zone"], "NAME=VALUE"),
        (["worker", "--type", "gpu"], "'gpu' is not one of"),
        (["--server", "ftp://x", "jobs"], "does not start with http://"),
        (["--config", "missing.toml", "jobs"], "missing.toml"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_mistakes_are_told_in_one_error(shell: Shell, arguments: list[str], message: str) -> None:
    said = shell.run(*arguments)
    assert (said.code, said.out) == (2, "")
    assert said.err.startswith("error: ")
    assert message in said.err


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (
            "import blixard\nimport no_such_module",
            "{file}, line 2: ModuleNotFoundError: No module named 'no_such_module'",
        ),
        ("def f(:", "{file}: SyntaxError: invalid syntax"),
        ("def f():\n    raise KeyError('HOST')\nf()", "{file}, line 2: KeyError: 'HOST'"),
    ],
)
def test_an_error_of_the_file_with_the_schedules_is_no_bug_of_ours(
    shell: Shell, here: Path, monkeypatch: pytest.MonkeyPatch, code: str, message: str
) -> None:
    file = f"jobs_{abs(hash(code))}.py"
    (here / file).write_text(code)
    monkeypatch.setattr(sys, "path", [*sys.path])
    said = shell.run("schedule", "sync", file)
    assert said.code == 2
    assert said.err.startswith(f"error: {message.format(file=file)}")


def test_settings_are_shown_with_their_sources(shell: Shell, here: Path) -> None:
    (here / "other.toml").write_text("[worker]\nslots = 3\n")
    said = shell.run("--data-dir", "/srv/data", "--config", "other.toml", "config", "show", "--sources")
    assert 'data_dir = "/srv/data"' in said.out
    assert "# command line" in said.out
    assert "# other.toml:2" in said.out
    values = {item["key"]: item for item in json.loads(shell.run("config", "show", "--json").out)}
    assert values["worker.slots"] == {"key": "worker.slots", "value": 0, "source": "built-in"}
    assert "#" not in shell.run("config", "show").out


def test_files_of_other_programs_are_named_and_passed_over(shell: Shell, here: Path) -> None:
    (here / "config.toml").write_text("baseURL = 'https://example.org/'\n")
    assert "config.toml is ignored" in shell.run("config", "show", "--sources").err
    assert shell.run("jobs").code == 0


def test_no_secret_goes_to_an_address_that_only_a_file_of_the_directory_names(
    shell: Shell, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (here / "config.toml").write_text("[server]\nurl = 'http://127.0.0.1:9'\n")
    refused = shell.run("secret", "set", "KEY", "--file", "hello.py")
    monkeypatch.setenv("BLIXARD_TOKEN", "blx_mine")
    for said in (refused, shell.run("jobs"), shell.run("worker")):
        assert said.code == 2
        assert "the server http://127.0.0.1:9, which is set only by config.toml:2" in said.err
        assert "BLIXARD_SERVER=http://127.0.0.1:9" in said.err
    with pytest.raises(ConfigError, match="refusing to use the server"):
        App("sdk").client.jobs()
    assert shell.run("config", "show").code == 0


def test_a_secret_is_not_shown(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BLIXARD_TOKEN", "blx_very_secret")
    assert "very_secret" not in shell.run("config", "show").out


def test_prune_stats_and_workers_answer(shell: Shell) -> None:
    shell.run("submit", "hello.py")
    assert shell.run("prune").out == "removed 3 jobs\n"
    assert json.loads(shell.run("prune", "--json").out)["young_blob_bytes"] == 5 << 20
    assert "5 MiB of unused blobs can be removed a day after upload" in shell.run("prune").err
    assert shell.run("prune", "--unused").err == ""
    shell.run("submit", "--id", "ended", "--", "true")
    shell.run("submit", "--id", "waits", "--", "true")
    shell.run("cancel", "ended")
    planned = shell.run("prune", "ended", "waits", "--dry-run")
    assert (planned.code, planned.out) == (1, "would remove 4 jobs\n")
    said = shell.run("prune", "ended", "waits")
    assert (said.code, said.out) == (1, "removed 4 jobs\n")
    assert "not removed because they are unfinished or other jobs depend on them: waits" in said.err
    assert json.loads(shell.run("stats", "--json").out)["jobs"] == {"pending": 2}
    assert "all queues\t0\t2" in shell.run("stats").out
    assert shell.run("workers", "--json").out == "[]\n"
    assert "no worker is online" in shell.run("workers").err


@pytest.fixture
def _no_trial_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """test_doctor.py tests the job."""
    monkeypatch.setattr(checks, "_try_job", lambda *_: True)


@pytest.mark.usefixtures("_no_trial_job")
def test_doctor_says_what_works(shell: Shell, here: Path) -> None:
    said = shell.run("--data-dir", str(here / "data"), "doctor", "--json")
    found = {item["check"]: item for item in json.loads(said.out)}
    assert said.code == 0
    assert found["python"]["status"] == "ok"
    assert {"sqlite", "data directory", "user namespaces", "bubblewrap", "cgroups", "server", "clock"} <= set(found)
    assert {"process jobs, minimal", "process jobs, standard", "wasm jobs, minimal"} <= set(found)
    assert not (here / "data").exists()
    text = shell.run("doctor").out
    assert "CHECK\tSTATUS" in text
    assert text.startswith("Blixard works here")


@pytest.mark.usefixtures("_no_trial_job")
def test_doctor_ends_with_1_when_something_essential_is_missing(shell: Shell, here: Path) -> None:
    said = shell.run("--data-dir", str(here / "hello.py/data"), "doctor")
    assert said.code == 1
    assert "BLIXARD_STORAGE__DATA_DIR" in said.out
    assert said.out.startswith("Blixard cannot run on this host yet; missing: data directory")


@pytest.mark.sandboxed
@pytest.mark.usefixtures("_no_trial_job")
def test_doctor_gives_each_piece_of_advice_once(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SKIP_VM_MANAGER", "1")
    monkeypatch.setattr(checks, "find_hierarchies", tuple)
    monkeypatch.setattr("blixard.execution.backends.sandbox.backend.find_hierarchies", tuple)
    text = shell.run("doctor").out
    assert "without a cpu cgroup" in text
    assert (text.count("systemd-run"), text.count("limits the module's own memory")) == (1, 1)


def test_doctor_gives_the_remedy_of_several_failures_once(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    fixes = {"namespaces": "the remedy", "process": "the cause; the remedy", "wasm": "the cause: the remedy"}
    findings = [checks.CheckResult(check=name, status=Status.MISSING, found="", fix=fix) for name, fix in fixes.items()]
    monkeypatch.setattr("blixard.cli.commands.system.doctor.run_checks", lambda _: findings)
    text = shell.run("doctor").out
    assert (text.count("the remedy"), text.count("the cause")) == (1, 1)


def test_doctor_names_each_missing_feature_once(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    findings = [checks.CheckResult(check="virtual machines", status=Status.MISSING, found=name) for name in "ab"]
    monkeypatch.setattr("blixard.cli.commands.system.doctor.run_checks", lambda _: findings)
    assert shell.run("doctor").out.splitlines()[0].endswith("; missing: virtual machines.")


@pytest.mark.parametrize(("refusal", "status"), [(None, Status.OK), ("Operation not permitted", Status.MISSING)])
def test_doctor_judges_user_namespaces_by_an_attempt(refusal, status, monkeypatch, tmp_path) -> None:
    """On Ubuntu 24.04 the sysctl stays set when a profile exempts Blixard."""
    (tmp_path / "restricted").write_text("1")
    monkeypatch.setattr("blixard.execution.backends.sandbox.probe._APPARMOR", tmp_path / "restricted")
    monkeypatch.setattr("blixard.execution.backends.sandbox.probe._PROFILE", tmp_path / "no profile")
    monkeypatch.setattr("blixard.execution.backends.sandbox.profiles.find_engine", lambda: None)
    monkeypatch.setattr(checks, "_read", lambda _: "1")
    monkeypatch.setattr(checks, "_try_user_namespace", lambda: refusal)
    (result,) = checks._check_user_namespaces()
    assert (result.status, "install.md" in result.fix) == (status, refusal is not None)


def test_a_check_that_breaks_is_an_answer() -> None:
    def broken() -> Iterator[checks.CheckResult]:
        raise OSError("no /proc here")

    assert checks._run_guarded("x", broken)[0] == checks.CheckResult(
        check="x", status=Status.MISSING, found="OSError: no /proc here"
    )


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidRequest("x"), 2),
        (Forbidden("x"), 2),
        (JobFailed("x", job_id="a", exit_code=7), 7),
        (JobFailed("x", job_id="a"), 1),
        (JobTimedOut("x", job_id="a"), 124),
        (JobCancelled("x", job_id="a"), 130),
        (LeaseLost("x"), 125),
        (StoreFull("x"), 125),
        (OutcomeUnknown("x"), 125),
        (WaitTimedOut("x"), 124),
        (InternalError("x"), 125),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BlixardError) else None,
)
def test_every_kind_of_error_has_its_exit_code_and_no_traceback(shell: Shell, error: BlixardError, code: int) -> None:
    error.hint = "do this"
    shell.on_connect = lambda client: setattr(client, "open_error", error)
    said = shell.run("jobs")
    assert (said.code, said.out, said.err) == (code, "", "error: x\nhint: do this\n")


def test_what_this_user_may_not_touch_is_no_bug(shell: Shell) -> None:
    def refuse(client: object) -> None:
        raise PermissionError(13, "Permission denied", "/root/x")

    shell.on_connect = refuse
    said = shell.run("jobs")
    assert (said.code, said.err.splitlines()[0]) == (2, "error: /root/x: permission denied")


def test_a_read_only_disk_is_no_bug(shell: Shell) -> None:
    def refuse(client: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system", "/mnt/x")

    shell.on_connect = refuse
    said = shell.run("jobs")
    assert (said.code, said.err.splitlines()[0]) == (2, "error: /mnt/x: Read-only file system")


def test_a_current_directory_that_was_deleted_is_named(shell: Shell, tmp_path: Path) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    with contextlib.chdir(gone):
        gone.rmdir()
        said = shell.run("run", "--", "pwd")
    assert (said.code, said.err.splitlines()[0]) == (2, "error: the current directory was deleted")


def test_a_machine_that_allows_no_more_threads_is_no_bug(shell: Shell) -> None:
    shell.on_connect = lambda client: setattr(client, "open_error", RuntimeError("can't start new thread"))
    said = shell.run("jobs")
    assert said.code == 125
    assert said.err.startswith("error: this host has reached its limit on processes and threads\nhint: ")
    assert "ulimit -u" in said.err


def test_a_bug_is_told_shortly_and_at_length_when_asked(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = ZeroDivisionError("division by zero")
    shell.on_connect = lambda client: setattr(client, "open_error", bug)
    said = shell.run("jobs")
    assert said.code == 125
    assert said.err.startswith("error: unexpected ZeroDivisionError: division by zero\nhint: ")
    assert "Traceback" in shell.run("--verbose", "jobs").err
    monkeypatch.setenv("BLIXARD_DEBUG", "1")
    assert "Traceback" in shell.run("jobs").err


@pytest.mark.parametrize(
    ("text", "seconds"), [("30", 30), ("1.5s", 1.5), ("5m", 300), ("2h", 7200), ("7d", 604800), ("100ms", 0.1)]
)
def test_times_have_units(text: str, seconds: float) -> None:
    assert parse_seconds(text, "--timeout") == seconds


@pytest.mark.parametrize(
    ("text", "megabytes"),
    [("512", 512), ("512MiB", 512), ("2GiB", 2048), ("1B", 1), ("1MB", 1), ("256M", 256), ("2g", 2048)],
)
def test_sizes_have_units(text: str, megabytes: int) -> None:
    assert parse_megabytes(text, "--memory") == megabytes


@pytest.mark.parametrize(
    ("command_line", "fix"), [("quiet cgroup_disable=memory", "add cgroup_enable=memory"), ("quiet", "Delegate=yes")]
)
def test_what_brings_limits_of_memory_depends_on_the_kernel(
    monkeypatch: pytest.MonkeyPatch, command_line: str, fix: str
) -> None:
    monkeypatch.setattr(checks, "_read", {"/proc/cmdline": command_line}.__getitem__)
    monkeypatch.setattr(checks, "find_hierarchies", lambda: ())
    (finding,) = checks._check_cgroups()
    assert (finding.status, fix in finding.fix) == (Status.LIMITED, True)
