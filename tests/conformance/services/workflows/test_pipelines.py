"""Lazy pipelines, data between children, the classes of children's errors, and cleanup jobs."""

import datetime as dt
import json
import os
import pickle
from fractions import Fraction
from pathlib import Path

import pytest

import blixard
from blixard import chain, group
from blixard.errors import ChildFailed, InvalidRequest, JobCancelled, JobFailed
from blixard.sdk.submitting.plain_pickle import pickle_plain
from blixard.testing import inline
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old
from tests.conformance.services.workflows.jobs import app, append, bodies, calls, echo, flow, next_day

task = flow.options(workflow=False)
pickled = task.options(encoding="pickle")


class OutOfStockError(Exception):
    pass


def throw(error):
    raise error


def write(*names):
    for name in names:
        Path(os.environ["BLIXARD_OUTPUT"], name).write_text(" ".join(names))


def list_files(*_):
    return {str(path): path.read_text() for path in Path().rglob("*.csv")}


@cluster_in_release
async def test_returned_pipelines_are_resolved(rig):
    def body():
        submitted = chain(echo.call("once"))
        submitted.submit()
        return {
            "maps": [echo.map([1, 2]), echo.map_async([3]), echo.submit_batch([4]).results(), echo.map([])],
            "chains": group(chain(echo.call(x), append.call("!")) for x in "ab").then(echo.call()),
            "others": (group([]), group([]).submit(), echo.call(5), submitted),
        }

    expected = {"maps": [[1, 2], [3], [4], []], "chains": ["a!", "b!"], "others": [[], [], 5, "once"]}
    assert await rig.result(body) == expected
    assert calls.count("once") == 1
    assert await rig.result(lambda: echo.map("xy")) == ["x", "y"]


@cluster_in_release
async def test_an_empty_group_keeps_a_chain_in_order(rig):
    def body():
        return chain(echo.options(priority=-1).call("first"), group([]), group([]), echo.call())

    assert (await rig.result(body), calls) == ([], ["first", []])


@cluster_in_release
async def test_a_call_copies_its_arguments(rig):
    def body():
        params, planned = {"from": echo.submit("x")}, []
        for params["n"] in range(2):
            planned += [echo.call(params), echo.call(value=params)]
        return group(planned)

    assert await rig.result(body) == [{"from": "x", "n": n} for n in (0, 0, 1, 1)]


@cluster_in_release
async def test_children_inherit_env(rig):
    bodies["read"] = lambda: os.environ["A"] + os.environ["B"]
    bodies["inner"] = lambda: task.options(env={"B": "own"}).submit("read")
    assert await rig.result(lambda: flow.submit("inner"), env={"A": "1", "B": "2"}) == "1own"


@cluster_in_release
async def test_hints_name_what_works(rig):
    bodies["make"] = lambda: range(3)
    for body, hint in (
        (lambda: echo.map(echo.submit([1])), ".result()"),
        (lambda: echo.map([echo.submit(1)]), ".result()"),
        (lambda: echo.map([1, echo.submit(1)]), ".result()"),
        (lambda: echo.submit("x" * 1_100_000), "handle"),
        (lambda: echo.map(["x" * 2_000_000]), "handle"),
        (lambda: echo.submit(1).artifacts(), "input=[handle]"),
        (lambda: pickled.submit("make", [Fraction(1)]), "handle"),
        (lambda: pickled.submit("make").result(), "encoding='pickle' on the workflow"),
        (lambda: pickled.map(["make"]), "encoding='pickle' on the workflow"),
        (lambda: echo.submit(pickled.submit("make")), "encoding='pickle' on both"),
        (lambda: task.submit("make"), "pickle"),
    ):
        error = (await rig.run(body)).error
        assert hint in error.hint
        assert error.hint not in error.message


@cluster_in_release
async def test_pickles_travel_by_handle(rig):
    bodies.update(make=lambda n: Fraction(1, n), double=lambda value: 2 * value)
    bodies["inner"] = lambda: calls.append(pickled.submit("double", pickled.submit("make", 3)).result())
    await rig.result(lambda: flow.options(encoding="pickle").submit("inner").id)
    assert calls == [Fraction(2, 3)]


def test_equal_plain_values_have_equal_pickles():
    day = dt.date(2030, 1, 1)
    first = [day, day, {0, 8}, {frozenset([0, 8]): (b"", None)}]
    second = [day, dt.date(2030, 1, 1), set([8, 0]), {frozenset([8, 0]): (b"", None)}]  # noqa: C405 -- another order
    assert pickle_plain(first) == pickle_plain(second)
    assert pickle.loads(pickle_plain(first)) == first


async def test_artifacts_become_input_files(rig):
    bodies.update(write=write, list=list_files)

    def body():
        one, many = task.submit("write", "a.csv"), task.submit_batch(["write"] * 2, ["b.csv", "c.csv"])
        return task.options(input=[one, many]).submit("list", one), task.options(input={"in": one}).map(["list"])

    assert await rig.result(body) == [{f"{name}.csv": f"{name}.csv" for name in "abc"}, [{"in/a.csv": "a.csv"}]]


@cluster_in_release
async def test_equal_file_names_get_a_directory_per_job(rig):
    bodies.update(write=write, list=list_files)

    def body():
        different = task.submit_batch(["write"] * 2, ["a.csv"] * 2, ["x", "y"])
        same = task.submit_batch(["write"] * 2, ["b.csv"] * 2)
        inputs = ([different, same], {"in/{index}": same}, {"part-{index}": different})
        return [task.options(input=each).submit("list") for each in inputs]

    assert await rig.result(body) == [
        {"0/a.csv": "a.csv x", "1/a.csv": "a.csv y", "b.csv": "b.csv"},
        {"in/0/b.csv": "b.csv", "in/1/b.csv": "b.csv"},
        {"part-0/a.csv": "a.csv x", "part-1/a.csv": "a.csv y"},
    ]


def test_handles_work_under_inline_and_in_a_rerun(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    bodies.update(write=write, list=list_files, days=lambda: next_day.submit(next_day.submit(dt.date(2030, 1, 1))))
    with inline(app):
        assert flow.submit("days").result() == dt.date(2030, 1, 3)
        for name in ("a.csv", "b.csv"):
            reader = task.options(input=[task.submit("write", name)])
            assert list(reader.map(["list"], resume=True)) == [{name: name}]
        copy = app.client.rerun(reader.submit(echo.submit("list")).id)
        assert app.handle(copy).result() == {"b.csv": "b.csv"}


@cluster_in_release
async def test_invalid_input_files_fail_the_run(rig, monkeypatch):
    monkeypatch.setattr("blixard.core.services.dispatch.bound_results.MAX_BOUND_FILES", 3)
    bodies.update(write=write)
    other = await rig.run(lambda: None)
    for inputs, message in (
        (lambda: [task.submit("write", "a"), task.submit("write", "a", "b")], "conflicts with another input"),
        (lambda: [task.submit("write", *"abcd")], "MAX_BOUND_FILES"),
        (lambda: [task.submit("write", "out")], "output directory"),
        (lambda: {"../up": task.submit("write", "a")}, "invalid input file path"),
        (lambda: [task.handle(other.id)], "not submitted by this workflow"),
    ):
        job = await rig.run(lambda inputs=inputs: echo.options(input=inputs()).submit(1))
        assert message in job.error.message
    assert calls == []


@pytest.mark.parametrize(
    ("fail", "base"),
    [
        (lambda: json.loads("{"), ValueError),
        (b"\xff".decode, UnicodeDecodeError),
        (lambda: throw(type("Down", (ConnectionError,), {})()), ConnectionError),
    ],
)
@cluster_in_release
async def test_errors_have_the_classes_of_their_first_cause(rig, fail, base):
    bodies.update(fail=fail, inner=lambda: task.submit("fail"), outer=lambda: flow.submit("inner").result())

    def body():
        for wait, own in (
            (lambda: task.submit("fail").result(), JobFailed),
            (lambda: list(task.map(["fail"])), JobFailed),
            (lambda: flow.submit("outer").result(), ChildFailed),
            (lambda: chain(task.call("fail"), echo.call(), echo.call()).submit().result(), JobCancelled),
        ):
            with pytest.raises(base) as caught:
                wait()
            copy = pickle.loads(pickle.dumps(caught.value))
            assert all(isinstance(copy, cls) for cls in (base, own, JobFailed))
            assert str(copy) == str(caught.value)

    await rig.result(body)


@cluster_in_release
async def test_an_old_run_gets_no_user_defined_class(rig):
    await make_old(rig)
    bodies["fail"] = lambda: throw(OutOfStockError())

    def body():
        with pytest.raises(OutOfStockError):
            task.submit("fail").result()

    error = (await rig.run(body)).error
    assert error.type == "ChildFailed"
    assert "OutOfStockError" in error.message


def locked_work():
    work = echo.options(delay=600).submit("work")
    echo.options(after=work.when("ended")).submit("report")
    echo.options(after=work.when("ended"), cleanup=True).submit("unlock")


@pytest.mark.parametrize("end", ["cancel", "timeout", "cancel both"])
@cluster_in_release
async def test_cleanup_outlives_its_workflow(rig, end):
    bodies["inner"] = locked_work
    job = await rig.run(lambda: flow.submit("inner"), total_timeout=60)
    if end == "timeout":
        rig.clock.advance(61)
    else:
        await rig.plane.commands.cancel_job(NAMESPACE, job.id)
    await rig.maintain()
    if end == "cancel both":
        await rig.plane.commands.cancel_job(NAMESPACE, (await rig.named())[-1].id)
    assert (await rig.finish(job.id)).state.is_terminal
    assert calls == ([] if end == "cancel both" else ["unlock"])


@cluster_in_release
async def test_cleanup_cannot_submit_jobs(rig):
    bodies["spawn"] = lambda: blixard.current_job().submit(echo, 1)
    job = await rig.run(lambda: task.options(cleanup=True).submit("spawn"))
    assert "cannot submit jobs" in job.error.message
    with pytest.raises(InvalidRequest, match="cannot be a workflow"):
        flow.options(cleanup=True)
