"""Every option of the SDK gets values of the wrong type, depth and size. Keys take the same types everywhere."""

import datetime as dt
import functools
import inspect
import itertools
import math
import uuid
from pathlib import Path

import msgspec
import numpy as np
import pytest

import blixard
from blixard.domain.rules.options import OPTIONS
from blixard.errors import BlixardError, InternalError, InvalidRequest
from blixard.protocol.jobs import JobFilter
from blixard.sdk.deployment import CallOptions
from blixard.sdk.options import SCHEDULE_POLICIES, JobOptions
from blixard.sdk.sandbox_requests import SandboxOptions, build_sandbox_request
from blixard.testing import inline, submitted
from tests.support.wrong_values import LONG, MAX_REFUSAL, choose_cases

app = blixard.App("wrong")
circular = []
circular.append(circular)
VALUES = {
    **{repr(value): value for value in (None, True, 0, -1, 0.5, 2**63, 1e308, math.inf, math.nan, "", "\0", "\ud800")},
    **{repr(value): value for value in (b"x", 1j, (), {}, {1}, {1: 1}, dt.timedelta.max, dt.date.max, Path("\0"))},
    "first day": dt.datetime.min.replace(tzinfo=dt.timezone.max),
    "last day": dt.datetime.max.replace(tzinfo=dt.timezone.min),
    "object": object(),
    "class": dict,
    "beyond floats": 10**400,
    "too many digits": 10**5_000,
    "long text": "x" * LONG,
    "many lines": "x\n" * LONG,
    "long list": ["x"] * 30_000,
    "long range": range(10**30),
    "deep list": functools.reduce(lambda inner, _: [inner], range(LONG), []),
    "deep dict": functools.reduce(lambda inner, _: {"x": inner}, range(5_000), {}),
    "circular list": circular,
}
WRAPPERS = {"": lambda value: value, " in a list": lambda value: [value], " in a dict": lambda value: {"x": value}}
REQUIRED = {
    **{name: {"unique_key": "x"} for name in ("unique_scope", "unique_policy")},
    **{name: {"schedule": "@daily"} for name in ("timezone", *SCHEDULE_POLICIES)},
}
"""The options without which another is refused before its value is read."""


def plain(value=None):
    return value


job = app.job(plain)


def submit(**options):
    return blixard.App("other", client=app.client).job(**options)(plain).submit()


def submit_field(option, wrap, struct, field, value):
    try:
        changed = msgspec.structs.replace(struct, **{field: value})
    except TypeError:  # The constructor of ``Image`` checks its types in Python's way.
        return
    submit(**{option: wrap(changed)})


def list_keywords(function):
    parameters = inspect.signature(function).parameters.values()
    return [each.name for each in parameters if each.default is not each.empty and each.name != "client"]


def list_setters():
    """Yield a description of each option, and a function that passes a value to it."""
    for name in OPTIONS:
        for suffix, wrap in WRAPPERS.items():
            yield name + suffix, lambda v, n=name, w=wrap: submit(**REQUIRED.get(n, {}), **{n: w(v)})
    structs = {"retry": blixard.RetryPolicy(), "image": blixard.Image(), "share": blixard.Share("x")}
    for name, struct in (structs | {"limits": blixard.Limit("x")}).items():
        wrap = WRAPPERS[" in a list" if name == "limits" else ""]
        for field in struct.__struct_fields__:
            yield f"{name}.{field}", functools.partial(submit_field, name, wrap, struct, field)
    for name in CallOptions.__annotations__:
        yield f"function {name}", lambda v, n=name: app.function("wrong.plain").options(**{n: v}).submit()
    for name in SandboxOptions.__annotations__:
        yield f"sandbox {name}", lambda v, n=name: build_sandbox_request(None, None, 60, 60, {n: v})
    for encoding in (None, "json", "typed", "msgpack", "pickle"):
        yield f"argument in {encoding}", job.options(encoding=encoding).submit
    handle = job.submit()
    methods = [
        functools.partial(app.schedule, "x", job, "@daily", replace=True),
        functools.partial(app.handle, handle.id),
        functools.partial(job.map, []),
        functools.partial(job.submit_batch, [1]),
        functools.partial(handle.signal, "x"),
        functools.partial(handle.result),
        functools.partial(handle.retry),
    ]
    for method in methods:
        for name in list_keywords(method.func):
            yield f"{method.func.__name__} {name}", lambda v, m=method, n=name: exhaust(m(**{n: v}))


def exhaust(result):
    return list(result) if inspect.isgenerator(result) else result


def test_an_option_accepts_a_wrong_value_or_refuses_it_briefly(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    faults = []
    with submitted(app):
        app.deploy()
        for (option, setter), value in choose_cases(list(itertools.product(list_setters(), VALUES)), 400):
            try:
                setter(VALUES[value])
            except Exception as error:
                is_ours = isinstance(error, BlixardError) and not isinstance(error, InternalError)
                if not is_ours or len(f"{error}{error.hint}") > MAX_REFUSAL:
                    faults.append(f"{option}: {value} raised {type(error).__name__}: {str(error)[:80]!r}")
    assert not faults, "\n".join(faults)


@app.job
def parent(key):
    return blixard.current_job().child(key, plain) == blixard.current_job().child(str(key), plain)


@pytest.mark.parametrize("key", ["7", 7, 0, uuid.UUID(int=7), np.str_("7"), np.int64(7)])
def test_a_key_is_a_string_an_integer_or_a_uuid(key):
    def make_options(key):
        named = {"limits": [blixard.Limit("api", key)], "share": blixard.Share(key, 2)}
        plain = dict.fromkeys(("sticky", "share", "unique_key", "sequence"), key)
        return JobOptions().changed(named), JobOptions().changed(plain)

    assert make_options(key) == make_options(str(key))
    with submitted(app):
        job.options(share=key, sticky=key, unique_key=key).submit()
        app.deploy()
        handle = app.function("wrong.plain").options(sequence=key).submit()
        assert [found.id for found in app.client.jobs(JobFilter(sequence=key)).jobs] == [handle.id]
        handle.signal("go", key=key)
    with inline(app):
        assert parent.submit(key).result()


@pytest.mark.parametrize("key", [True, 7.0, b"7", (7,)])
@pytest.mark.parametrize("option", ["sticky", "share", "unique_key", "sequence"])
def test_other_types_are_no_keys(option, key):
    with pytest.raises(InvalidRequest, match="a string, an integer or a UUID") as caught:
        job.options(**{option: key})
    assert caught.value.field == option


@pytest.mark.parametrize(
    "call",
    [
        lambda: job.options(queue=np.str_("mail")).submit(),
        lambda: job.submit_batch(5),
        lambda: list(job.map(None)),
        lambda: build_sandbox_request(None, ["a"], 60, 60, {}),
        lambda: list(app.client.stream_events(follow=False, where={"name": "x"})),
    ],
    ids=["string subclass", "batch", "map", "files", "filter"],
)
def test_an_argument_of_a_wrong_type_is_an_invalid_request(call):
    with submitted(app), pytest.raises(InvalidRequest):
        call()
