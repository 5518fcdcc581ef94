"""`retry` and `cancel` by filter at a fake client."""

from __future__ import annotations

import asyncio
import functools
import json
import signal
import sys
from types import SimpleNamespace

import pytest

from blixard.cli import bulk
from blixard.client.jobs import JobCalls
from blixard.domain.state_machine import JobState
from blixard.errors import StoreUnavailable
from blixard.protocol.bulk import BulkAction, BulkReply, BulkRequest
from blixard.protocol.jobs import SearchReport
from tests.unit.cli.conftest import Shell


@pytest.fixture
def asked(shell: Shell) -> list[BulkRequest]:
    """What the client was asked for: it knows of twelve failed jobs."""
    requests: list[BulkRequest] = []

    async def answer(request: BulkRequest) -> BulkReply:
        requests.append(request)
        return BulkReply(matched={JobState.FAILED: 12}, changed=0 if request.dry_run else 12, samples=[], cursor=None)

    def connect(client: object) -> None:
        client.on_bulk = answer  # type: ignore[attr-defined]  # a FakeClient

    shell.on_connect = connect
    return requests


def test_a_filter_is_passed_on(shell: Shell, asked: list[BulkRequest]) -> None:
    said = shell.run("retry", "--failed", "--name", "report", "--since", "1h", "--error", "KeyError", "--yes")
    assert (said.code, said.out) == (0, "retry: 12 jobs changed\n")
    (request,) = asked
    assert (request.action, request.where.name, request.error_type) == (BulkAction.RETRY, "report", "KeyError")
    assert request.where.states == (JobState.FAILED,)
    assert request.where.since is not None
    assert not request.dry_run


@pytest.mark.parametrize("command", ["cancel", "retry", "move --to other", "prune"])
def test_sequence_is_a_filter(shell, asked, command):
    shell.run(*command.split(), "--sequence", "account:7", "--dry-run")
    assert [request.where.sequence for request in asked] == ["account:7"]


@pytest.mark.parametrize("command", ["cancel", "retry", "retry --pipeline", "move --to other", "prune"])
def test_repeated_filters_are_refused(shell, asked, command):
    for field in set(bulk.FILTERS) - {"states", "everything", "dry_run", "yes", "as_json"}:
        flag = f"--{field.replace('_', '-')}"
        said = shell.run(*command.split(), flag, "1", f"{flag}=2")
        assert said.code == 2
        assert f"{flag} takes one value" in said.err
    assert asked == []


@pytest.mark.parametrize("command", ["cancel", "prune"])
@pytest.mark.parametrize(("unsearched", "code"), [({}, 0), ({"too_large": 1}, 1), ({"encoded": 1}, 1)])
def test_an_incomplete_search_is_a_failure(shell, command, unsearched, code):
    async def answer(request):
        return BulkReply(matched={}, changed=0, samples=[], cursor=None, search=SearchReport(checked=3, **unsearched))

    shell.on_connect = lambda client: setattr(client, "on_bulk", answer)
    assert shell.run(command, "--contains", "ann", "--dry-run").code == 0
    said = shell.run("--quiet", command, "--contains", "ann")
    assert (said.code, "may contain the text" in said.err) == (code, bool(code))


def test_equal_values_and_states_may_repeat(shell, asked):
    said = shell.run("retry", "--tag", "a", "--tag", "a", "--state", "failed", "--state", "cancelled")
    assert (said.code, said.err) == (0, "")
    assert (asked[0].where.tag, len(asked[0].where.states)) == ("a", 2)


@pytest.mark.parametrize("command", ["retry --pipeline", "retry --new-code", "retry job_1", "cancel job_1"])
def test_an_empty_filter_is_not_dropped(shell, command):
    said = shell.run(*command.split(), "--tag", "")
    assert said.code == 2
    assert "--tag is empty" in said.err


def test_retry_refuses_two_maps(shell, asked):
    said = shell.run("retry", f"map_{'a' * 24}_1", "--batch", f"map_{'b' * 24}_1")
    assert "different maps" in said.err
    assert asked == []


def test_a_dry_run_only_tells(shell: Shell, asked: list[BulkRequest]) -> None:
    said = shell.run("cancel", "--queue", "night", "--dry-run")
    assert said.out == "cancel would change 12 jobs: 12 failed\n"
    assert [request.dry_run for request in asked] == [True]
    said = shell.run("cancel", "--queue", "night", "--dry-run", "--json")
    assert json.loads(said.out)["matched"] == {"failed": 12}


@pytest.mark.parametrize(("answer", "changes"), [("n", False), ("y", True), ("", False)])
def test_a_terminal_is_asked_about_many(
    shell: Shell, asked: list[BulkRequest], monkeypatch: pytest.MonkeyPatch, answer: str, changes: bool
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    questions: list[str] = []

    def confirm(text: str, *, err: bool) -> bool:
        questions.append(text)
        return err and answer == "y"

    monkeypatch.setattr("click.confirm", confirm)
    said = shell.run("retry", "--all")
    assert questions == ["retry 12 jobs (12 failed)?"]
    assert [request.dry_run for request in asked] == ([True, False] if changes else [True])
    assert said.code == (0 if changes else 1)


def test_nobody_is_asked_where_standard_input_is_closed(
    shell: Shell, asked: list[BulkRequest], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As some supervisors start a program."""
    monkeypatch.setattr("sys.stdin", None)
    assert shell.run("retry", "--all").code == 0
    sys.stdin.close()
    assert [request.dry_run for request in asked] == [False]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["retry"], "no jobs selected to retry"),
        (["cancel", "--yes"], "no jobs selected to cancel"),
        (["cancel", "job_1", "--queue", "x"], "cannot be combined with a filter"),
        (["retry", "job_1", "--dry-run"], "requires a filter"),
        (["retry", "--since", "yesterday"], "--since"),
        (["retry", "--state", "lost"], "lost"),
    ],
)
def test_what_is_wrong_is_refused(shell: Shell, asked: list[BulkRequest], arguments: list[str], message: str) -> None:
    said = shell.run(*arguments)
    assert said.code == 2
    assert message in said.err
    assert asked == []


def test_each_filter_chooses_jobs() -> None:
    others = {"everything", "dry_run", "yes", "as_json"}
    fields = set(bulk.BulkOptions.__struct_fields__) - others
    assert {"name", "error", "problem"} <= fields
    assert not bulk.BulkOptions().has_filter
    assert [field for field in fields if not bulk.BulkOptions(**{field: 1}).has_filter] == []


def test_spread_and_move(shell: Shell, asked: list[BulkRequest]) -> None:
    assert shell.run("retry", "--name", "mail", "--spread", "30m").code == 0
    assert shell.run("move", "--queue", "old", "--to", "new").out == "move to queue new: 12 jobs changed\n"
    assert [(request.spread, request.to_queue) for request in asked] == [(1800, None), (None, "new")]


@pytest.mark.parametrize(
    "command",
    [
        "retry job_1 --spread 5m",
        "retry --pipeline --spread 5m",
        "retry --all --spread soon",
        "move --to new",
        "move --all",
        "prune --children",
        "prune job_1 --tag a",
    ],
)
def test_options_that_cannot_apply_are_refused(shell: Shell, asked: list[BulkRequest], command: str) -> None:
    assert shell.run(*command.split()).code != 0
    assert asked == []


def test_prune_asks_about_one_job_and_reports_the_kept(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(request: BulkRequest) -> BulkReply:
        assert (request.action, request.children) == (BulkAction.DELETE, True)
        return BulkReply(matched={JobState.FAILED: 1}, changed=1, samples=[], cursor=None, kept=3, kept_ids=["a"])

    questions: list[str] = []
    shell.on_connect = lambda client: setattr(client, "on_bulk", answer)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr(bulk.click, "confirm", lambda text, **_: not questions.append(text))
    said = shell.run("prune", "--tag", "customer:77", "--children")
    assert questions == ["delete 1 job (1 failed)?"]
    assert said.code == 1
    assert "depend on them: a and 2 more" in " ".join(said.err.split())


def test_prune_refuses_an_empty_filter(shell):
    done = shell.run("prune", "--tag", "")
    assert (done.code, "--tag is empty" in done.err) == (2, True)


@pytest.mark.parametrize(
    ("stop", "options", "message"),
    [
        ("interrupt", [], "cancel: 2,000 jobs changed, and the last step may have changed more. Repeat the command"),
        ("error", [], "cancel: 2,000 jobs changed"),
        ("interrupt", ["--dry-run"], "interrupted; nothing was changed"),
    ],
)
def test_a_stopped_operation_says_what_was_done(shell, stop, options, message):
    async def call(_route, request, **_):
        step = int(request.cursor or 0)
        if step < 2:
            return BulkReply(matched={}, changed=0 if request.dry_run else 1000, samples=[], cursor=str(step + 1))
        if stop == "error":
            raise StoreUnavailable("the database is closed")
        signal.raise_signal(signal.SIGINT)
        return await asyncio.Future()

    steps = functools.partial(JobCalls.bulk, SimpleNamespace(_link=SimpleNamespace(call=call)))
    shell.on_connect = lambda client: setattr(client, "bulk", steps)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background process inherits SIG_IGN.
    try:
        done = shell.run("cancel", "--queue", "mail", *options)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert done.code != 0
    assert message in " ".join(done.err.split())
