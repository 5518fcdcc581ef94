"""Problems, on every store: failed jobs grouped by name and error, counted as they are retried, removed
and fail again.
"""

from __future__ import annotations

import datetime as dt

import pytest

from blixard.core.operations.operation import Call
from blixard.core.operations.system import job_problems
from blixard.core.services.control_plane import ControlPlane
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_JOB_PROBLEMS
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest, NotFound
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.job_problems import IgnoreProblemRequest, JobProblem
from blixard.protocol.jobs import JobFilter
from blixard.protocol.routes import JobProblemsQuery
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec, submit

DAY = 24 * 3600


async def fail(
    plane: ControlPlane, worker: ScriptedWorker, name: str, kind: str, *messages: str, **spec: object
) -> list[str]:
    ids = await submit(plane, len(messages), spec=make_spec(name, retry=RetryPolicy(retries=0), **spec))
    for claimed, message in zip(await worker.claim(len(messages)), messages, strict=True):
        error = AttemptError(type=kind, message=message)
        await worker.finish(claimed.ref, Outcome(kind=OutcomeKind.FAILED, exit_code=1, error=error))
    return ids


async def find(plane: ControlPlane, **query: object) -> list[JobProblem]:
    await plane.maintenance.update_history()
    return (await plane.job_problems.problems(NAMESPACE, **query)).problems


async def ids_of(plane: ControlPlane, **where: object) -> set[str]:
    return {job.id for job in (await plane.queries.jobs(NAMESPACE, JobFilter(**where))).jobs}


async def test_a_server_lists_a_failure_before_the_next_pass(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await fail(plane, worker, "backup", "ExitCode", "exit code 1")
    is_node = plane.database.staleness() is not None  # A node answers from its replica.

    page = await job_problems(Call(plane, NAMESPACE, {}, None, JobProblemsQuery()))

    assert [each.name for each in page.problems] == ([] if is_node else ["backup"])


async def test_failures_with_the_same_error_are_one_problem(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    denied = await fail(plane, worker, "import", "PermissionError", "denied: '/a/1'", "denied: '/b/22'\nmore")
    clock.advance(2 * 3600)
    refused = await fail(plane, worker, "import", "ConnectionError", "refused by 10.0.0.1")
    others = await fail(plane, worker, "export", "PermissionError", "denied: '/a/1'")

    found = await find(plane)

    assert [(each.name, each.error, each.message, each.jobs) for each in found] == [
        ("export", "PermissionError", "denied: '/a/1'", 1),
        ("import", "ConnectionError", "refused by 10.0.0.1", 1),
        ("import", "PermissionError", "denied: '/b/22'", 2),
    ]
    assert found[2].pattern == "denied: …"
    assert len(found[2].recent) == 48
    assert sum(found[2].recent) == 2
    assert found[2].recent[-5:] in ((2, 0, 0, 0, 0), (0, 2, 0, 0, 0))
    assert await ids_of(plane, problem=found[2].id) == set(denied)
    assert await ids_of(plane, problem=found[1].id) == set(refused)
    assert await ids_of(plane, error="PermissionError") == {*denied, *others}
    assert await ids_of(plane, error="PermissionError", name="export") == set(others)
    assert await ids_of(plane, error="PermissionError", ended_since=found[1].last_at) == set(others)
    assert await ids_of(plane, error="permission") == set()
    assert [each.id for each in await find(plane, search="import Denied")] == [found[2].id]
    with pytest.raises(InvalidRequest, match="only failed jobs"):
        await ids_of(plane, error="PermissionError", states=(JobState.PENDING,))


async def test_exit_codes_and_what_a_shell_runs_tell_problems_apart(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    scripts = [("backup 17", 1), ("backup 18", 1), ("backup 17", 28), ("sync", 1)]
    for script, code in scripts:
        payload = CommandPayload(argv=("sh", "-e", "-c", script))
        await submit(plane, spec=make_spec("sh", retry=RetryPolicy(retries=0), payload=payload))
        claimed = await worker.claim_one()
        error = AttemptError(type="ExitCode", message=f"the job ended with exit code {code}")
        await worker.finish(claimed, Outcome(kind=OutcomeKind.FAILED, exit_code=code, error=error))

    found = {each.message: each.jobs for each in await find(plane)}

    assert found == {"exit code 1: backup 18": 2, "exit code 28: backup 17": 1, "exit code 1: sync": 1}


async def test_a_problem_goes_with_its_jobs_and_comes_back_with_them(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await fail(plane, worker, "import", "ValueError", "no 1", "no 2")
    await fail(plane, worker, "import", "KeyError", "no")
    first = (await find(plane, search="valueerror"))[0]
    request = BulkRequest(action=BulkAction.RETRY, where=JobFilter(problem=first.id))

    assert (await plane.bulk.step(NAMESPACE, request)).changed == 2

    assert [each.error for each in (await plane.job_problems.problems(NAMESPACE)).problems] == ["KeyError"]
    assert (await plane.bulk.step(NAMESPACE, request)).changed == 0
    clock.advance(60)
    for claimed in await worker.claim(2):
        error = AttemptError(type="ValueError", message="no 3")
        await worker.finish(claimed.ref, Outcome(kind=OutcomeKind.FAILED, exit_code=1, error=error))
    again = (await find(plane))[0]
    assert (again.id, again.jobs, again.first_at, sum(again.recent)) == (first.id, 2, first.first_at, 4)
    assert again.last_at == first.last_at + dt.timedelta(seconds=60)
    clock.advance(31 * DAY)
    await plane.maintenance.prune_now()
    assert await find(plane) == []
    assert await plane._core.repositories.job_problems.list_keys([NAMESPACE]) == []


async def test_an_ignored_problem_is_hidden_until_its_time_has_passed(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await fail(plane, worker, "import", "ValueError", "no", "no", "no", "no")
    await fail(plane, worker, "export", "ValueError", "no", "no", "no", "no")
    first = (await find(plane, search="import"))[0]
    assert len(await plane.alerts.find(NAMESPACE)) == 1

    ignored = await plane.job_problems.ignore(NAMESPACE, str(first.id), IgnoreProblemRequest())

    assert ignored.ignored_until is not None
    assert [each.name for each in await find(plane)] == ["export"]
    page = await plane.job_problems.problems(NAMESPACE, ignored=True)
    assert ([each.name for each in page.problems], page.open, page.ignored) == (["import"], 1, 1)
    assert await plane.alerts.find(NAMESPACE) == []  # four are none yet
    clock.advance(7 * DAY + 1)
    assert len(await find(plane)) == 2
    await plane.job_problems.ignore(NAMESPACE, str(first.id), IgnoreProblemRequest())
    shown = await plane.job_problems.ignore(NAMESPACE, str(first.id), IgnoreProblemRequest(seconds=0))
    assert shown.ignored_until is None
    for wrong in ("0", "x", "9" * 30, "-1"):
        with pytest.raises(NotFound, match=r"problem .+ not found"):
            await plane.job_problems.ignore(NAMESPACE, wrong, IgnoreProblemRequest())
    with pytest.raises(NotFound):
        await plane.job_problems.ignore("other", str(first.id), IgnoreProblemRequest())
    with pytest.raises(InvalidRequest):
        await plane.job_problems.ignore(NAMESPACE, str(first.id), IgnoreProblemRequest(seconds=-1))


async def test_problems_come_in_pages(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock) -> None:
    for number in range(5):
        await fail(plane, worker, f"job-{number // 2}", f"E{number}", "no")  # some at the same time
        clock.advance(number % 2)
    await plane.maintenance.update_history()
    seen, cursor = [], None
    while True:
        page = await plane.job_problems.problems(NAMESPACE, limit=2, cursor=cursor)
        seen += [each.error for each in page.problems]
        if (cursor := page.cursor) is None:
            break
    assert seen == ["E4", "E3", "E2", "E1", "E0"]
    with pytest.raises(InvalidRequest, match="not a valid cursor"):
        await plane.job_problems.problems(NAMESPACE, cursor="x")


async def test_the_number_of_problems_has_a_limit(
    plane: ControlPlane, worker: ScriptedWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert MAX_JOB_PROBLEMS > 2
    monkeypatch.setattr("blixard.domain.rules.job_problem.MAX_JOB_PROBLEMS", 2)
    for name in "abcd":
        await fail(plane, worker, name, "ValueError", "no")
    found = {each.name: each.jobs for each in await find(plane)}
    assert found == {"a": 1, "b": 1, "": 2}
    await fail(plane, worker, "a", "ValueError", "no")
    assert {each.name: each.jobs for each in await find(plane)} == {"a": 2, "b": 1, "": 2}


async def test_failed_jobs_of_a_name_are_found_among_many_others(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (first,) = await fail(plane, worker, "import", "ValueError", "no")
    (second,) = await fail(plane, worker, "import", "ValueError", "no", tags=("x",))
    await submit(plane, spec=make_spec("import"))
    where = JobFilter(name="import", states=(JobState.FAILED,))
    page = await plane.queries.jobs(NAMESPACE, where, limit=1)
    assert [job.id for job in page.jobs] == [second]
    page = await plane.queries.jobs(NAMESPACE, where, limit=1, cursor=page.cursor)
    assert [job.id for job in page.jobs] == [first]
    assert (await plane.queries.jobs(NAMESPACE, where, cursor=page.cursor)).jobs == []
