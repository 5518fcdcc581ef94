from __future__ import annotations

import builtins
import pickle
import traceback

import msgspec
import pytest

from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.state_machine import JobState
from blixard.errors import BlixardError, JobCancelled, JobError, JobExpired, JobFailed, JobTimedOut, WorkerLost
from blixard.protocol.jobs import JobResult
from blixard.sdk.results import error_from_result, fetch_result
from tests.unit.cli.fake_client import FakeClient, FakeStore

TRACE = "Traceback (most recent call last):\n  File ...\nValueError: no\n"
NO = AttemptError(type="ValueError", message="no", traceback=TRACE, hint="say yes")


def ended(
    state: JobState, outcome: OutcomeKind, exit_code: int | None = None, error: AttemptError | None = None
) -> JobResult:
    return JobResult(id="job_1", state=state, outcome=outcome, exit_code=exit_code, error=error)


@pytest.mark.parametrize(
    ("outcome", "kind", "words"),
    [
        (OutcomeKind.FAILED, JobFailed, "job job_1 failed: ValueError: no"),
        (OutcomeKind.TIMED_OUT, JobTimedOut, "job job_1 ran longer than its timeout: ValueError: no"),
        (OutcomeKind.EXPIRED, JobExpired, "job job_1 expired before it started: ValueError: no"),
        (OutcomeKind.LOST, WorkerLost, "job job_1 lost its worker too many times: ValueError: no"),
    ],
)
def test_every_way_to_fail_has_its_error(outcome: OutcomeKind, kind: type[BlixardError], words: str) -> None:
    error = error_from_result(ended(JobState.FAILED, outcome, 3, NO))
    assert isinstance(error, kind)
    assert (error.message, error.hint) == (words, "say yes")
    if isinstance(error, JobError):
        assert (error.job_id, error.exit_code, error.traceback) == ("job_1", 3, TRACE)
        assert str(error) == f"{words}\n\n{TRACE.rstrip()}\nhint: say yes"


def test_a_passed_timeout_is_told_once() -> None:
    error = AttemptError(type="TimedOut", message="the job ran longer than its timeout of 5 min")
    message = error_from_result(ended(JobState.FAILED, OutcomeKind.TIMED_OUT, 124, error)).message
    assert message == "job job_1 ran longer than its timeout of 5 min"


@pytest.mark.parametrize("name", ["ValueError", "KeyError", "FileNotFoundError", "TimeoutError"])
def test_an_exception_of_python_is_caught_as_itself(name: str) -> None:
    raised = AttemptError(type=name, message="no")
    error = error_from_result(ended(JobState.FAILED, OutcomeKind.FAILED, 1, raised))
    assert isinstance(error, JobFailed)
    assert isinstance(error, getattr(builtins, name))
    assert str(error) == f"job job_1 failed: {name}: no"
    copy = pickle.loads(pickle.dumps(error))
    assert isinstance(copy, getattr(builtins, name))
    assert (str(copy), vars(copy)) == (str(error), vars(error))


@pytest.mark.parametrize(
    "name", ["shop.Busy", "Busy", "print", "BaseException", "SystemExit", "StopIteration", "UnicodeDecodeError"]
)
def test_any_other_name_is_a_name_alone(name: str) -> None:
    error = error_from_result(ended(JobState.FAILED, OutcomeKind.FAILED, 1, AttemptError(type=name, message="no")))
    assert type(error) is JobFailed
    assert error.error_type == name


def raised(*classes: str):
    error = AttemptError(type=classes[0].rpartition(".")[2], message="no", classes=(*classes, "Exception"))
    return error_from_result(ended(JobState.FAILED, OutcomeKind.FAILED, 1, error))


@pytest.mark.parametrize(
    "classes",
    [
        ("json.decoder.JSONDecodeError", "ValueError"),
        ("UnicodeDecodeError", "UnicodeError", "ValueError"),
        ("io.UnsupportedOperation", "OSError", "ValueError"),
        ("shop.TimeoutError", "KeyError", "LookupError"),
        ("blixard.errors.ChildFailed", "ZeroDivisionError"),
    ],
)
def test_builtin_bases_are_caught(classes: tuple[str, ...]) -> None:
    error = raised(*classes)
    for each in (error, pickle.loads(pickle.dumps(error))):
        assert isinstance(each, JobFailed)
        assert all(isinstance(each, getattr(builtins, name)) for name in classes if "." not in name)
        assert (str(each), each.args) == (error.message, (error.message,))


def test_other_classes_get_a_note() -> None:
    error = raised("shop.Busy", "StopIteration", "blixard.errors.WorkerLost")
    assert type(error) is JobFailed
    assert "its error_type is 'Busy'" in error.__notes__[0]
    assert not hasattr(raised("OSError"), "__notes__")


def test_no_outcome_is_forgotten_here() -> None:
    tried = {OutcomeKind.FAILED, OutcomeKind.TIMED_OUT, OutcomeKind.EXPIRED, OutcomeKind.LOST}
    tried |= {OutcomeKind.CANCELLED, OutcomeKind.COMPLETED}
    assert set(OutcomeKind) - tried <= {OutcomeKind.RELEASED, OutcomeKind.SUSPENDED}  # these end no job


def test_a_cancelled_job_is_cancelled_whatever_became_of_its_attempt() -> None:
    for outcome in (OutcomeKind.CANCELLED, OutcomeKind.FAILED):
        error = error_from_result(ended(JobState.CANCELLED, outcome))
        assert type(error) is JobCancelled
        assert error.job_id == "job_1"


@pytest.mark.parametrize(
    ("code", "words"), [(3, "failed: exit code 3"), (137, "failed: killed by SIGKILL"), (255, "failed: exit code 255")]
)
def test_without_an_error_the_exit_code_tells(code: int, words: str) -> None:
    error = error_from_result(ended(JobState.FAILED, OutcomeKind.FAILED, code))
    assert isinstance(error, JobFailed)
    assert error.message.endswith(words)
    assert error.exit_code == code


async def test_a_result_is_fetched_wherever_it_lies() -> None:
    store = FakeStore()
    client = FakeClient(store)
    digest = await client.put_blob(b"[1,2]")
    plain = msgspec.structs.replace(ended(JobState.COMPLETED, OutcomeKind.COMPLETED, 0), result=msgspec.Raw(b"3"))
    assert error_from_result(plain) is None
    assert await fetch_result(client, plain) == b"3"
    assert await fetch_result(client, msgspec.structs.replace(plain, result=None, result_blob=digest)) == b"[1,2]"
    assert await fetch_result(client, msgspec.structs.replace(plain, result=None)) is None
    with pytest.raises(JobFailed):
        await fetch_result(client, ended(JobState.FAILED, OutcomeKind.FAILED))


def test_a_job_that_another_ones_end_has_cancelled_says_who_knows_the_first_cause() -> None:
    because = AttemptError(
        type="ParentEnded", message="job b was cancelled, and this job was to run only if it completed"
    )
    error = error_from_result(ended(JobState.CANCELLED, OutcomeKind.CANCELLED, None, because))
    assert error is not None
    assert "`blixard why " in (error.hint or "")


def test_a_syntax_error_shows_the_jobs_traceback() -> None:
    cause = AttemptError(type="ParseError", message="no", classes=("ParseError", "SyntaxError"), traceback="in parse")
    error = error_from_result(ended(JobState.FAILED, OutcomeKind.FAILED, 1, cause))
    assert "in parse" in "".join(traceback.format_exception_only(error))
