"""``encoding="typed"`` from a program: what is submitted, mapped and streamed has the types of a direct call."""

from __future__ import annotations

import datetime as dt
import warnings
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import pytest

from blixard import App, Executor, FilesNotKept, InvalidRequest, ValueRefused
from blixard.client.results import LostFilesFilter
from blixard.domain.outcome import NotKept, OutcomeKind
from blixard.domain.state_machine import JobState
from blixard.protocol.jobs import JobResult
from blixard.sdk import losses
from blixard.sdk.values import decode_result, encode_signal
from blixard.testing import Submissions, inline
from tests.unit.sdk import typed_jobs
from tests.unit.sdk.typed_jobs import Plan, app, price

total = app.job(typed_jobs.total)
by_day = app.job(typed_jobs.by_day)
one = app.job(typed_jobs.one)
each = app.job(typed_jobs.each)
untold = app.job(typed_jobs.untold)
lengths = app.job(typed_jobs.lengths)
plain = app.job(encoding="json")(typed_jobs.text_of)


@pytest.fixture
def jobs() -> Iterator[Submissions]:
    with inline(app) as submissions:
        yield submissions


def test_a_job_returns_what_the_direct_call_returns(jobs: Submissions) -> None:
    net = Decimal("0.10")
    assert price.submit(Plan.PRO, net).result() == price(Plan.PRO, net) == Decimal("0.20")
    assert by_day.submit(net).result() == {dt.date(2024, 2, 29): net}
    assert one.submit(net).result() == {net}
    assert price.handle(jobs[0].id).result() == Decimal("0.20")
    assert app.handle(jobs[0].id, encoding="typed").result() == "0.20"
    assert jobs.assert_submitted(price, Plan.PRO, net).args == (Plan.PRO, net)


def test_maps_streams_and_executors_have_types_too(jobs: Submissions) -> None:
    del jobs
    nets = [Decimal(1), Decimal(2), Decimal(3)]
    assert list(one.map(nets)) == [{net} for net in nets]
    assert list(each.submit(2).stream()) == [Decimal(0), Decimal(1)]
    with Executor(app) as executor:
        assert executor.submit(typed_jobs.by_day, nets[0]).result() == {dt.date(2024, 2, 29): nets[0]}
        assert list(executor.map(typed_jobs.price, [Plan.PRO] * 3, nets, chunksize=2)) == [net * 2 for net in nets]
        assert list(executor.map(typed_jobs.one, nets, chunksize=2)) == [{net} for net in nets]


def test_results_of_other_jobs_arrive_with_their_types_or_are_refused(jobs: Submissions) -> None:
    del jobs
    first = price.submit(Plan.PRO, Decimal(1))
    assert price.submit(Plan.PRO, first.later).result() == 4
    assert total.submit([first.later, Decimal(1)]).result() == 3
    assert total.submit(price.options().submit_batch([]).later).result() == 0
    assert untold.submit({"a": plain.submit(5).later}).result() == {"a": "5"}
    for function, argument in ((untold, first.later), (lengths, [first.later]), (total, (first.later,))):
        with pytest.raises(
            InvalidRequest, match=r"the result of job_.* is Decimal, which does not match the parameter"
        ):
            function.submit(argument)
    with pytest.raises(InvalidRequest, match="is encoded as typed, but this function's arguments use json"):
        plain.submit(first.later)


def test_results_arrive_below_what_has_no_annotation(jobs: Submissions) -> None:
    """Such as NaN, and a dictionary that looks like one of ours."""
    del jobs
    nan, marked = app.job(typed_jobs.number), {"$ref": 1}
    unread, items = app.job(typed_jobs.texts), app.job(typed_jobs.texts_of_items)
    same, as_json = untold.submit(marked), app.job(encoding="json")(typed_jobs.untold).submit(marked)
    several = nan.submit_batch(["nan", "inf"])
    assert unread.submit([nan.submit("nan"), same, as_json]).result() == ["nan", "{'$ref': 1}", "{'$ref': 1}"]
    assert unread.submit({"a": same}).result() == ["a"]
    assert unread.submit(several).result() == ["nan", "inf"]
    assert items.submit((several, same, as_json)).result() == ["[nan, inf]", "{'$ref': 1}", "{'$ref': 1}"]


def test_children_get_the_types_of_their_own_function(jobs: Submissions) -> None:
    child = app.job(isolation="minimal")(typed_jobs.submits).submit(Decimal(2)).result()
    assert price.handle(child).result() == 4
    assert jobs[1].args == (Plan.PRO, Decimal(2))


def test_standard_values_need_no_annotation_and_other_classes_do(jobs: Submissions) -> None:
    with pytest.raises(ValueRefused, match="argument value: the value is of type Plan, but has no type annotation"):
        untold.submit(Plan.PRO)
    assert len(jobs) == 0
    assert untold.submit(Decimal(1)).result() == Decimal(1)
    assert app.job(typed_jobs.wrong).submit().result() == {1: {2}}
    assert app.job(typed_jobs.keyed).submit().result() == {1: 2}
    assert lengths.submit((1, 2)).result() == 2
    with Executor(app) as executor:
        assert list(executor.map(typed_jobs.untold, [Decimal(1), "1", {2}], chunksize=3)) == [Decimal(1), "1", {2}]


def test_functions_with_and_without_the_option_share_results() -> None:
    default = App("default")
    with inline():
        first = price.submit(Plan.PRO, Decimal(1))
        assert default.job(typed_jobs.total).submit([first.later, Decimal(1)]).result() == 3
        assert untold.submit(default.job(typed_jobs.by_day).submit(Decimal(1))).result() == by_day(Decimal(1))
        assert default.job(price.template.function).handle(first.id).result() == Decimal(2)


def test_where_json_has_no_such_value_the_option_is_named() -> None:
    with pytest.raises(InvalidRequest) as caught:
        App("usual", encoding="json").job(typed_jobs.size).submit(Path("a.csv"))
    assert caught.value.hint == "pass str(path), or choose encoding='typed' or 'pickle' for the job"


def test_an_annotation_that_cannot_be_read_costs_no_result() -> None:
    class Broken:
        def __repr__(self) -> str:
            raise OSError

    def function(x: object) -> object: ...

    for annotation in (Broken(), "1 / 0", dict[str, dict[str]]):  # type: ignore[misc]  # that is the mistake
        function.__annotations__ = {"x": dict[str], "return": annotation}  # type: ignore[misc]  # that is the mistake
        assert decode_result(None, encode_signal({1: Decimal(2)}, None), function) == {1: Decimal(2)}


def test_strict_filters_of_warnings_cost_no_result_unless_they_name_the_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    lost = NotKept(job="shop.write", files=("a.csv",))
    end = JobResult(
        id="job_1", state=JobState.COMPLETED, outcome=OutcomeKind.COMPLETED, exit_code=0, error=None, not_kept=lost
    )
    for category in (Warning, UserWarning, FilesNotKept):
        monkeypatch.setattr(losses, "_filter", LostFilesFilter())
        with warnings.catch_warnings():
            warnings.simplefilter("error", category)
            if category is FilesNotKept:
                with pytest.raises(FilesNotKept, match=r"shop\.write: not kept: a\.csv"):
                    losses.warn_discarded_files(end)
            else:
                losses.warn_discarded_files(end)
    assert [message.partition(" (")[0] for message in caplog.messages] == ["shop.write: not kept: a.csv"] * 2
