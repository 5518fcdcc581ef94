"""`blixard namespace` and `--namespace` on a data directory of their own."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from blixard.cli.invocation import Invocation
from blixard.cli.main import run_command_line
from blixard.client.async_client import AsyncClient
from blixard.client.opening import create_client
from blixard.errors import Forbidden

Say = Callable[..., tuple[int, str, str]]


@pytest.fixture
def say(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Say:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("BLIXARD_NAMESPACE", raising=False)

    def run(*words: str) -> tuple[int, str, str]:
        capsys.readouterr()
        invocation = Invocation(lambda config: create_client(config.settings))
        code = run_command_line(("--data-dir", str(tmp_path / "data"), *words), invocation)
        return code, *capsys.readouterr()

    return run


def test_a_namespace_is_added_used_changed_and_removed(say: Say, monkeypatch: pytest.MonkeyPatch) -> None:
    code, out, err = say("namespace", "add", "data")
    assert (code, out) == (0, "data\n")
    assert "owners: everything; others: reach any host" in say("namespace", "list")[1]
    assert "--namespace data token create" in err
    code, job, _ = say("--namespace", "data", "submit", "--", "true")
    assert code == 0
    assert job.strip() not in say("jobs")[1]
    assert job.strip() in say("--namespace", "data", "jobs")[1]
    monkeypatch.setenv("BLIXARD_NAMESPACE", "data")
    assert job.strip() in say("jobs")[1]
    monkeypatch.delenv("BLIXARD_NAMESPACE")
    assert say("submit", "--", "true")[0] == 0
    assert say("namespace", "set", "data", "--may-read", "/srv/data")[1] == "data\tread /srv/data\n"
    listed = json.loads(say("namespace", "list", "--json")[1])
    assert [(each["name"], each["unfinished"]) for each in listed] == [("default", 1), ("data", 1)]
    code, _, err = say("namespace", "remove", "data")
    assert (code, "--cancel" in err) == (2, True)
    assert say("namespace", "remove", "data", "--cancel")[0] == 0
    code, _, err = say("--namespace", "data", "jobs")
    assert (code, "namespace 'data' not found" in err) == (2, True)


def test_an_admin_of_a_namespace_removes_jobs_without_cleaning_up_for_all(
    say: Say, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(self: AsyncClient, *, unused: bool, dry_run: bool, unless_held: bool) -> dict[str, int]:
        del self, unused, dry_run, unless_held
        raise Forbidden("this requires a token with the scope `owner`")

    job = say("submit", "--", "true")[1].strip()
    assert say("cancel", job)[0] == 0
    monkeypatch.setattr(AsyncClient, "prune", refuse)
    assert say("prune")[0] == 2
    assert say("prune", job)[:2] == (0, "removed 1 job\n")


def test_wrong_names_are_explained(say: Say) -> None:
    code, _, err = say("namespace", "add", "Data")
    assert (code, "lowercase letters" in err) == (2, True)
    assert say("namespace", "set", "nobody", "--may-read", "/srv")[0] == 2


@pytest.mark.integration
def test_a_quota_is_set_shown_and_removed(say: Say) -> None:
    say("namespace", "add", "data")
    assert "no quotas" in say("quota", "list")[2]
    assert say("quota", "set", "data", "--cpus", "16", "--memory", "64GiB")[1] == "data\t16 cpus, 64 GiB of memory\n"
    assert say("quota", "set", "data", "--running", "5", "--cpus", "0")[1] == "data\t64 GiB of memory, 5 running jobs\n"
    (listed,) = json.loads(say("quota", "list", "--json")[1])
    assert {name: most for name, most in listed["quota"].items() if most} == {"memory_mb": 65536, "running": 5}
    assert (listed["namespace"], listed["used"]["running"]) == ("data", 0)
    assert "0 running jobs\t5 running jobs" in say("quota", "list")[1]
    more = say("quota", "set", "data", "--storage", "50GiB", "--sandboxes", "5", "--running", "0", "--memory", "0")
    assert more[1] == "data\t50 GiB stored, 5 running sandboxes\n"
    assert "0 running sandboxes\t5 running sandboxes" in say("quota", "list")[1]
    say("quota", "set", "data", "--waiting", "1", "--submissions", "60/m")
    assert say("--namespace", "data", "submit", "--", "true")[0] == 0
    code, _, err = say("--namespace", "data", "submit", "--", "true")
    assert (code, "limited to 1 waiting job and has 1" in err, "blixard quota set data --waiting" in err) == (
        2,
        True,
        True,
    )
    assert "1 submissions\t60/m submissions" in say("quota", "list")[1]
    assert say("quota", "set", "data")[0] == 2
    assert say("quota", "set", "nobody", "--cpus", "1")[0] == 2
    assert say("namespace", "remove", "data", "--cancel")[0] == 0
    assert json.loads(say("quota", "list", "--json")[1]) == []
