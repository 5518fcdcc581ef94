"""The commands that look at jobs and change them."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from blixard.cli.views.job_view import describe_why, format_progress
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.rules.limits import MIB
from blixard.domain.state_machine import JobState
from blixard.protocol.jobs import JobFilter, ProgressView, WhyView
from tests.unit.cli.conftest import Shell
from tests.unit.cli.fake_client import EPOCH, Ending


@pytest.fixture
def filled(shell: Shell) -> Shell:
    for name in ("one", "two", "three"):
        assert shell.run("submit", "--id", name, "--tag", "t", "hello.py").code == 0
    return shell


def test_jobs_prints_one_json_array(filled: Shell) -> None:
    said = filled.run("jobs", "--json")
    assert [job["id"] for job in json.loads(said.out)] == ["three", "two", "one"]
    assert {"id", "name", "state", "created_at", "exit_code", "tags"} <= set(json.loads(said.out)[0])
    assert said.err == ""


def test_no_jobs_are_an_empty_array(shell: Shell) -> None:
    assert shell.run("jobs", "--json").out == "[]\n"


def test_jobs_in_a_pipe_has_tabs_and_cuts_nothing(filled: Shell) -> None:
    header, first, *_ = [line.split("\t") for line in filled.run("jobs").out.splitlines()]
    assert header[:3] == ["ID", "STATE", "NAME"]
    assert first[:3] == ["three", "pending", "hello.py"]


def test_filters_limit_and_cursor_reach_the_client(filled: Shell) -> None:
    said = filled.run(
        "jobs", "--state", "failed", "--state", "cancelled", "--name", "n", "--tag",
        "t", "--queue", "q", "--batch", "map_1",
        "--since", "2026-11-23T12:00:00Z", "--until", "2026-11-23T13:00:00+01:00",
        "--limit", "1000", "--cursor", "0", "--json",
    )  # fmt: skip
    assert said.code == 0
    assert filled.client.filters == [
        (
            JobFilter(
                states=(JobState.FAILED, JobState.CANCELLED), name="n", tag="t", queue="q",
                batch="map_1", since=EPOCH, until=EPOCH,
            ),
            1000,
            "0",
        )
    ]  # fmt: skip


def test_a_list_goes_on_behind_its_cursor_or_to_its_end(filled: Shell) -> None:
    said = filled.run("jobs", "--json", "--limit", "2")
    assert [job["id"] for job in json.loads(said.out)] == ["three", "two"]
    assert said.err == "next page: --cursor 2\n"
    assert [job["id"] for job in json.loads(filled.run("jobs", "--json", "--limit", "2", "--cursor", "2").out)] == [
        "one"
    ]
    said = filled.run("jobs", "--json", "--limit", "1", "--all")
    assert len(json.loads(said.out)) == 3
    assert said.err == ""


def test_since_may_be_an_age(filled: Shell) -> None:
    filled.run("jobs", "--since", "1h")
    where, _, _ = filled.client.filters[0]
    assert where.since is not None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["jobs", "--limit", "0"], "between 1 and 1000"),
        (["jobs", "--limit", "1001"], "between 1 and 1000"),
        (["jobs", "--state", "done"], "'done' is not one of 'blocked'"),
        (["jobs", "--since", "yesterday"], "expected a duration"),
        (["jobs", "extra"], "unexpected extra argument"),
        (["job"], "missing argument 'ID'"),
        (["job", "missing"], "job 'missing' not found"),
        (["job", "not an id"], "'not an id': use letters"),
        (["job", "x" * 256], "characters long, got 256"),
        (["job", ""], "characters long, got 0"),
        (["logs", "missing"], "job 'missing' not found"),
        (["logs", "-f", "--attempt", "1", "one"], "mutually exclusive"),
        (["cancel"], "no jobs selected to cancel"),
        (["cancel", "missing"], "job 'missing' not found"),
        (["why", "missing"], "job 'missing' not found"),
        (["jbos"], "unknown command 'jbos'"),
        (["hello.py"], "unknown command 'hello.py'"),
    ],
    ids=lambda value: " ".join(value)[:40] if isinstance(value, list) else None,
)
def test_mistakes_are_told_in_one_error_with_exit_code_2(filled: Shell, arguments: list[str], message: str) -> None:
    said = filled.run(*arguments)
    assert (said.code, said.out) == (2, "")
    assert said.err.startswith("error: ")
    assert message in said.err


def test_unknown_commands_suggest_the_nearest(shell: Shell) -> None:
    assert "did you mean `blixard jobs`?" in shell.run("jbos").err
    assert "did you mean `blixard map`?" in shell.run("mpa").err
    assert "did you mean `blixard run hello.py`?" in shell.run("hello.py").err


@pytest.mark.parametrize(
    ("typed", "ours"),
    [("list", "jobs"), ("ls", "jobs"), ("ps", "jobs"), ("kill", "cancel"), ("stop", "cancel"), ("start", "serve")],
)
def test_commands_of_similar_programs_are_translated(shell: Shell, typed: str, ours: str) -> None:
    assert f"did you mean `blixard {ours}`?" in shell.run(typed).err


def test_an_option_of_ours_behind_the_command_is_explained(shell: Shell) -> None:
    assert "put the option before the command" in shell.run("jobs", "--data-dir", "x").err


@pytest.mark.parametrize("flag", ["--server", "--namespace"])
def test_misplaced_global_option_is_not_a_typo(shell, flag):
    assert shell.run("jobs", flag, "x").err.splitlines() == [
        f"error: no such option: {flag}",
        f"hint: put the option before the command: blixard {flag} … jobs",
    ]


def test_celery_is_not_a_typo(shell):
    assert "run `celery` itself" in shell.run("celery", "worker").err


def test_a_hint_is_shown_once(shell):
    error = AttemptError(type="StepChanged", message="changed", traceback="changed\nhint: undo it\n", hint="undo it")
    shell.runner = lambda spec, job: Ending(outcome=OutcomeKind.FAILED, exit_code=1, error=error)
    shell.run("run", "--id", "bad", "hello.py")
    assert shell.run("job", "bad").out.count("hint: undo it") == 1


def test_one_job_shows_everything(shell: Shell, here: Path) -> None:
    error = AttemptError(type="ValueError", message="no good", traceback="Traceback …\n", hint="try another")
    shell.runner = lambda spec, job: Ending(outcome=OutcomeKind.FAILED, exit_code=1, error=error)
    shell.run("run", "--id", "bad", "--env", "A=1", "--allow-read", str(here), "facts.py:measure", "x")
    text = shell.run("job", "bad").out
    for part in (
        "bad",
        "failed",
        '[["x"],{}]',
        "ValueError: no good",
        "Traceback …",
        "hint: try another",
        "submitted",
        str(here),
    ):
        assert part in text
    value = json.loads(shell.run("job", "--json", "bad").out)
    assert value["spec"]["payload"]["kind"] == "function"
    assert value["error"]["message"] == "no good"
    assert value["events"][0]["type"] == "submitted"
    assert value["arguments"] == [["x"], {}]


def test_a_job_shows_the_limit_of_its_output_only_if_it_was_chosen(shell: Shell) -> None:
    shell.run("run", "--id", "one", "hello.py")
    assert "output" not in shell.run("job", "one").out
    job = shell.store.jobs["one"]
    job.spec = msgspec.structs.replace(job.spec, max_output_bytes=2 * MIB, nice=5)
    lines = shell.run("job", "one").out.splitlines()
    assert {"output       at most 2 MiB", "nice         5"} <= set(lines)


def test_last_is_the_newest_job(filled: Shell) -> None:
    assert json.loads(filled.run("job", "--json", "last").out)["id"] == "three"


def test_a_job_can_wait_for_the_newest(filled: Shell) -> None:
    assert filled.run("submit", "--id", "four", "--after", "last", "--after-ended", "one", "hello.py").code == 0
    assert [each.job for each in filled.store.jobs["four"].new.after] == ["three", "one"]


def test_last_of_none_is_told(shell: Shell) -> None:
    said = shell.run("job", "last")
    assert (said.code, said.err.splitlines()[0]) == (2, "error: job 'last' not found")


OUTPUT = (("stdout", b"one\ntw"), ("stderr", b"oops\n"), ("stdout", b"o\n"))


@pytest.fixture
def ended(shell: Shell) -> Shell:
    shell.runner = lambda spec, job: Ending(output=OUTPUT)
    shell.run("run", "--id", "one", "hello.py")
    return shell


@pytest.mark.parametrize("extra", [[], ["-f"], ["--attempt", "1"]])
def test_logs_go_to_the_streams_they_came_from(ended: Shell, extra: list[str]) -> None:
    said = ended.run("logs", *extra, "one")
    assert (said.code, said.out, said.err) == (0, "one\ntwo\n", "oops\n")


def test_timestamps_stand_before_each_line_once(ended: Shell) -> None:
    said = ended.run("logs", "--timestamps", "one")
    assert said.out == "2026-11-23T12:00:00.000000Z one\n2026-11-23T12:00:00.000000Z two\n"
    assert said.err == "2026-11-23T12:00:00.000000Z oops\n"


def test_logs_follow_until_the_job_has_ended(shell: Shell) -> None:
    shell.run("submit", "--id", "one", "hello.py")
    shell.runner = lambda spec, job: Ending(output=OUTPUT)
    said = shell.run("logs", "-f", "one")
    assert (said.code, said.out, said.err) == (0, "one\ntwo\n", "oops\n")


def test_cancel_takes_many_and_tells_each(filled: Shell) -> None:
    said = filled.run("cancel", "one", "missing", "two")
    assert said.code == 2
    assert said.out == "one\tcancelled\ntwo\tcancelled\n"
    assert "job 'missing' not found" in said.err
    assert filled.store.jobs["three"].state is JobState.PENDING


def test_cancel_takes_a_map(shell: Shell, here: Path) -> None:
    (here / "list.txt").write_text("a\nb\n")
    shell.run("map", "facts.py:measure", "list.txt")
    for job in shell.store.jobs.values():
        job.state = JobState.PENDING
    (batch,) = shell.store.batches
    assert shell.run("cancel", batch).out == f"{batch}\t2 jobs cancelled\n"


def test_retry_makes_pending_again(filled: Shell) -> None:
    filled.run("cancel", "one")
    assert filled.run("retry", "one").out == "one\tpending\n"


def test_retry_says_what_will_run_the_job(filled: Shell) -> None:
    filled.run("cancel", "one")
    assert "`blixard serve` or `blixard wait one` will run it" in filled.run("retry", "one").err
    filled.run("cancel", "one")
    assert filled.run("-q", "retry", "one").err == ""


def test_retry_says_if_the_code_has_changed_since_its_submission(shell: Shell, here: Path) -> None:
    shell.run("submit", "--id", "function", "facts.py:measure", "x")
    shell.run("submit", "--id", "command", "--", "true")
    shell.run("cancel", "function", "command")
    changed = "facts.py or one of its imports has changed"
    assert changed not in shell.run("retry", "function").err
    shell.run("cancel", "function")
    with (here / "facts.py").open("a") as file:
        file.write("changed = True\n")
    assert changed in shell.run("retry", "function").err
    assert changed not in shell.run("retry", "command").err
    shell.run("cancel", "function")
    (here / "facts.py").unlink()
    said = shell.run("retry", "function")
    assert (said.code, changed in said.err) == (0, False)


def test_why_tells_what_unblocks(filled: Shell) -> None:
    said = filled.run("why", "one")
    assert said.out == ("one is pending: it waits for a worker\n  - no worker is online\n    start `blixard worker`\n")
    assert json.loads(filled.run("why", "--json", "one").out)["reasons"][0]["code"] == "no_worker"


def test_why_says_of_an_ended_job_how_it_ended() -> None:
    view = WhyView(id="one", state=JobState.FAILED, summary="it has failed: ValueError: no", reasons=[])
    assert describe_why(view) == "one has failed: ValueError: no"


def test_jobs_has_a_column_of_progress_only_if_one_has_said_any(filled: Shell) -> None:
    assert "PROGRESS" not in filled.run("jobs").out
    filled.store.jobs["two"].progress = ProgressView(done=3, total=10, note="third\npage", at=EPOCH)
    header, *rows = [line.split("\t") for line in filled.run("jobs").out.splitlines()]
    assert header[-1] == "PROGRESS"
    assert {row[0]: row[-1] for row in rows} == {"one": "-", "two": "3/10 (30%) third page", "three": "-"}
    assert "progress     3/10 (30%) third page, at " in filled.run("job", "two").out
    assert json.loads(filled.run("job", "two", "--json").out)["progress"]["done"] == 3


@pytest.mark.parametrize(
    ("progress", "text"),
    [
        (ProgressView(done=0.5, total=None, note="", at=EPOCH), "0.5"),
        (ProgressView(done=0, total=0, note="empty", at=EPOCH), "0/0 empty"),
        (ProgressView(done=12, total=10, note="", at=EPOCH), "12/10 (120%)"),
        (ProgressView(done=1_234_567, total=2_000_000, note="", at=EPOCH), "1234567/2000000 (62%)"),
    ],
)
def test_progress_in_a_few_words(progress: ProgressView, text: str) -> None:
    assert format_progress(progress) == text


def test_maps_are_listed_with_the_numbers_of_their_jobs_and_last_names_the_newest(shell: Shell) -> None:
    assert shell.run("maps").err == "no maps; see `blixard map --help` to start one\n"
    assert shell.run("jobs", "--batch", "last").code == 2
    mistyped = shell.run("jobs", "--batch", "map_x")
    assert (mistyped.code, "batch 'map_x' not found" in mistyped.err) == (0, True)
    for lines in ("a\n", "b\nc\n"):
        Path("list.txt").write_text(lines)
        assert shell.run("map", "facts.py:measure", "list.txt").code == 0
    older, newest = shell.store.batches

    header, *rows = [line.split("\t") for line in shell.run("maps").out.splitlines()]
    assert header == ["ID", "NAME", "AGE", "JOBS", "COMPLETED", "FAILED", "CANCELLED", "LEFT"]
    assert [(row[0], row[3], row[4], row[7]) for row in rows] == [(newest, "2", "2", "0"), (older, "1", "1", "0")]
    assert [each["id"] for each in json.loads(shell.run("maps", "--json", "--limit", "1").out)] == [newest]

    assert shell.run("jobs", "--batch", "last").code == 0
    assert [where.batch for where, *_ in shell.client.filters] == [newest]


@pytest.mark.parametrize(("age", "warnings"), [("7", 1), ("1M", 1), ("7s", 0), ("2026-01-01", 0)])
def test_ambiguous_age_warns(shell: Shell, age: str, warnings: int) -> None:
    result = shell.run("jobs", "--until", age)
    assert result.code == 0
    assert result.err.count(f"warning: --until: {age} ") == warnings
