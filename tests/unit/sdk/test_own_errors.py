"""A job's error is an instance of the user's own classes, although none of their code runs."""

import abc
import csv
import dataclasses
import pickle
import subprocess

import pytest

import blixard
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.rules.run_age import RunAge
from blixard.domain.state_machine import JobState
from blixard.job.advice import is_retryable
from blixard.job.step_errors import dump_error, load_error
from blixard.protocol.jobs import JobResult
from blixard.sdk.installed.step_errors import load_plain_error
from blixard.sdk.results import error_from_result
from blixard.testing import inline

app = blixard.App("errors")
ran = []


class Registry(abc.ABCMeta):
    def __init__(cls, *args):
        super().__init__(*args)
        ran.append("metaclass")


class ShopError(Exception, metaclass=Registry):
    is_final = False

    def __init_subclass__(cls):
        ran.append("subclass")

    def __new__(cls, *args):
        ran.append("new")
        return super().__new__(cls, *args)


class CardDeclined(ShopError, blixard.NonRetryable):
    def __init__(self, reason):
        ran.append("init")
        self.reason, self.is_final, self.code = reason, True, 51

    def __str__(self):
        return f"declined: {self.reason}"


@dataclasses.dataclass(frozen=True)
class Frozen(OSError):
    path: str = "default"

    @property
    def message(self):
        return self.path


class Exhausted(StopIteration):
    pass


class Late(blixard.WaitTimedOut):
    pass


@app.job
def charge(_number=0):
    raise CardDeclined("expired")


@app.job
def ship(_charge):
    return "shipped"


@app.job(workflow=True)
def order(is_chained):
    try:
        return (ship.submit(charge.submit()) if is_chained else charge.submit()).result()
    except CardDeclined:
        blixard.current_job().sleep(10)
        return "declined"


def fail(*classes, function=charge.template.function):
    error = AttemptError(type=classes[0].rpartition(".")[2], message="no", classes=(*classes, "Exception"))
    result = JobResult(id="job_1", state=JobState.FAILED, outcome=OutcomeKind.FAILED, exit_code=1, error=error)
    return error_from_result(result, function)


def test_except_matches_in_every_way_to_get_a_result():
    with inline(app, replay=True), blixard.Executor(app) as executor:
        for get in (
            lambda: charge.submit().result(),
            lambda: app.handle(charge.submit().id).result(),
            lambda: list(charge.map([1])),
            lambda: blixard.gather(charge.submit()),
            lambda: executor.submit(charge).result(),
        ):
            with pytest.raises(CardDeclined, match="declined: expired") as caught:
                get()
            assert isinstance(caught.value, blixard.JobFailed)
        assert order.submit(False).result() == order.submit(True).result() == "declined"


def test_no_code_of_the_class_runs_and_attributes_do_not_travel():
    ran.clear()
    error = fail(f"{__name__}.CardDeclined", f"{__name__}.ShopError", "blixard.job.advice.NonRetryable")
    copies = [pickle.loads(pickle.dumps(error)), load_error(dump_error(error)), load_plain_error(dump_error(error))[0]]
    for each in (error, *copies):
        assert isinstance(each, blixard.JobFailed)
        assert CardDeclined in type(each).__mro__
        assert (str(each), each.job_id) == ("job job_1 failed: CardDeclined: no", "job_1")
        assert is_retryable(each)
        for name in ("reason", "is_final", "code"):
            with pytest.raises(AttributeError, match="do not travel"):
                getattr(each, name)
    assert ran == []
    assert fail(f"{__name__}.ShopError").code == "job_failed"


def test_a_frozen_class_with_its_own_layout_is_an_ordinary_error():
    error = fail(f"{__name__}.Frozen", "OSError")
    error.add_note("a note")
    assert isinstance(error, Frozen)
    assert (error.message, len({error})) == ("job job_1 failed: Frozen: no", 1)


def test_a_library_s_class_needs_an_import_at_the_top_of_the_function_s_module():
    assert isinstance(fail("subprocess.CalledProcessError"), subprocess.CalledProcessError)
    assert isinstance(fail("_csv.Error"), csv.Error)
    assert type(fail("subprocess.CalledProcessError", function=None)) is blixard.JobFailed
    assert type(fail("msgspec.DecodeError")) is blixard.JobFailed


@pytest.mark.parametrize(
    "name",
    [f"{__name__}.{name}" for name in ("Exhausted", "Late", "Registry", "charge", "blixard.NonRetryable", "ran.x")]
    + ["blixard.errors.StepChanged", "builtins.SystemExit", "this.Error", ".", ""],
)
def test_other_names_add_nothing(name):
    assert type(fail(name)) is blixard.JobFailed


def test_a_run_that_began_before_gets_only_builtin_classes(monkeypatch):
    monkeypatch.setattr("blixard.sdk.own_errors.find_run_age", lambda: RunAge.BEGUN_EARLIER)
    error = fail(f"{__name__}.Frozen", "OSError")
    assert isinstance(error, OSError)
    assert not isinstance(error, Frozen)


class ValidationError(Exception):
    pass


def test_an_error_with_the_name_of_pydantic_s_is_stored_like_any_other():
    error = load_error(dump_error(ValidationError("too long", 7)))
    assert (type(error), error.args) == (ValidationError, ("too long", 7))
