"""A job computes what the direct call would, or the submission says why not."""

import asyncio
import datetime as dt
import functools
import itertools
import runpy

import pytest

import blixard
from blixard.errors import ConfigError, InvalidRequest
from blixard.execution.backends.executor.calls import find_function
from blixard.job.naming import find_name
from blixard.testing import fake_job, inline

app = blixard.App("shop")


def with_tax(function):
    return functools.wraps(function)(lambda net: 2 * function(net))


def price(net):
    return net


gross = app.job(with_tax(price))
twice = app.job(with_tax(gross))
stepwise = with_tax(price)
stepwise = app.job(stepwise)


@with_tax
@app.job
def outer(net):
    return net


@app.job
def echo(*args, **kwargs):
    return [args, kwargs]


def nested():
    return gross.submit(5).result()


def test_wrappers_run_in_the_job(caplog):
    with inline(app):
        assert [gross.submit(5).result(), *twice.map([5])] == [gross(5), twice(5)] == [10, 20]
        assert app.job(workflow=True)(nested).submit().result() == 10
    with fake_job() as job:
        job.context.submit(gross, 5)
    assert job.children == [(f"{__name__}:gross", [[5], {}])]
    assert not caplog.messages


def test_a_wrapper_without_a_name_is_refused():
    for function in (price, gross, outer):
        with inline(app), pytest.raises(InvalidRequest, match="would skip"):
            app.job(with_tax(function)).submit(5)
        with fake_job() as job, pytest.raises(InvalidRequest, match="would skip"):
            job.context.submit(with_tax(function), 5)


def test_a_wrapper_from_the_main_block_is_refused(tmp_path):
    path = tmp_path / "shop.py"
    path.write_text("def f(net): return net\nif __name__ == '__main__':\n    f = wrap(f)\n    find_name(f)")
    runpy.run_path(str(path), {"wrap": lambda f: f, "find_name": find_name}, "__main__")
    with pytest.raises(InvalidRequest, match="would skip"):
        runpy.run_path(str(path), {"wrap": with_tax, "find_name": find_name}, "__main__")


def test_a_replaced_function_warns_once(caplog, monkeypatch):
    original = app.job(price)
    monkeypatch.setitem(globals(), "price", abs)
    with inline(app):
        for _ in range(2):
            original.submit(5)
    assert caplog.text.count("not the object that was submitted") == 1


@pytest.mark.parametrize(
    "source",
    [
        "def f(): return 1\nkept = [f]\ndef f(): return 2",
        "kept = []\nfor n in (1, 2):\n    def f(n=n): return n\n    kept.append(f)",
        "class A:\n    @classmethod\n    def f(cls): return cls\nclass B(A): pass\nkept = [B.f]",
        "class A:\n    def f(self, n=1): return n\nkept = [A().f]",
    ],
    ids=["defined twice", "loop", "inherited class method", "bound method"],
)
def test_a_name_that_would_run_another_function_is_refused(tmp_path, source):
    (path := tmp_path / "shop.py").write_text(f"{source}\nfind_name(kept[0])")
    with pytest.raises(InvalidRequest, match="would run another function"):
        runpy.run_path(str(path), {"find_name": find_name}, "shop")


def test_a_function_from_before_a_reload_is_not_refused(tmp_path):
    (path := tmp_path / "shop.py").write_text(
        "def f(): pass\nkept = [f]\nexec('def f(): pass')\nname = find_name(kept[0])"
    )
    assert runpy.run_path(str(path), {"find_name": find_name}, "shop")["name"] is None


def test_a_decorator_around_a_job_function():
    assert find_function(f"{__name__}:outer")(5) == outer(5) == 10
    with inline(app):
        assert outer.__wrapped__.submit(5).result() == 5
        assert stepwise.submit(5).result() == 10


@pytest.mark.parametrize(
    ("inputs", "resume", "hint"),
    [
        (([1, 2, 3], {"width": 9}), False, "itertools.repeat"),
        (([1, 2], itertools.repeat(9), range(10**30), "ab"), False, None),
        ((set("abc"),), False, None),
        (({1, 2},), True, None),
    ],
)
def test_map_inputs(caplog, inputs, resume, hint):
    with inline(other := blixard.App("maps")):
        other.job(echo.__wrapped__).submit_batch(*inputs, resume=resume)
    assert hint in caplog.text if hint else not caplog.messages


def test_a_set_of_strings_cannot_be_resumed():
    with inline(app), pytest.raises(InvalidRequest, match="another order in each run"):
        echo.submit_batch(set("abc"), resume=True)


def test_every_keyword_is_forwarded():
    named = {"self": 1, "function": 2, "child_key": 3}
    with inline(app) as jobs:
        assert echo.submit(**named).result()[1] == echo(**named)[1] == named
        assert asyncio.run(echo.submit_async(**named)).result()[1] == named
        jobs.assert_submitted(echo, **named)
    with fake_job() as job:
        job.context.submit(echo, **named)
        job.context.child("key", echo, **named)
        asyncio.run(job.context.submit_async(echo, **named))
        job.context.child(function=echo, child_key="other", x=1)
        asyncio.run(job.context.submit_async(function=echo, x=1))
    assert [kwargs for _, (_, kwargs) in job.children] == [named] * 3 + [{"x": 1}] * 2


def test_patience(monkeypatch):
    monkeypatch.setattr("blixard.client.blocking.Client", lambda factory: factory.args[0].server.patience)
    assert [blixard.App("a", patience=value).client for value in (0, dt.timedelta(seconds=5), None)] == [0, 5, 60]
    with pytest.raises(ConfigError, match="patience"):
        _ = blixard.App("a", patience=-1).client
    with pytest.raises(InvalidRequest, match="patience"):
        blixard.App("a", patience=1, client=object())
