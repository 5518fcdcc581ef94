"""A child from ``current_job().submit`` takes each option that it declares, or is refused."""

import datetime as dt
import functools

import msgspec
import pytest

import blixard
from blixard import Image, Limit, RetryPolicy, Share
from blixard.domain.identifiers.ids import TURN_TAG
from blixard.domain.job_io.job_call import ChildRequest
from blixard.domain.job_limits import LimitRule
from blixard.domain.payload import Encoding
from blixard.domain.rules.options import OPTIONS
from blixard.domain.values.encodings import write_value
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import SubmitRequest
from blixard.sdk.options import SCHEDULE_POLICIES
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import broken, calls, echo

pytestmark = cluster_in_release
job = blixard.current_job
LATER = dt.datetime(2100, 1, 1, tzinfo=dt.UTC)
# Each option that a child takes: its value, and how to read it from the stored child.
TAKEN = {
    "name": ("other", lambda child: child.spec.name),
    "queue": ("slow", lambda child: child.spec.queue),
    "isolation": ("maximum", lambda child: child.requirements.isolation),
    "vm_mode": ("service", lambda child: child.requirements.vm_mode),
    "retries": (3, lambda child: child.spec.retry.retries),
    "retry": (RetryPolicy(retries=2, delay=5), lambda child: child.spec.retry),
    "retry_on": (("KeyError",), lambda child: child.spec.retry.retry_on),
    "no_retry_on": (("KeyError",), lambda child: child.spec.retry.no_retry_on),
    **{
        name: (30, lambda child, name=name: getattr(child.spec, name))
        for name in ("timeout", "heartbeat_timeout", "expires", "total_timeout", "grace", "max_output_bytes")
    },
    **{
        name: (value, lambda child, name=name: getattr(child.requirements, name))
        for name, value in {
            "labels": {"zone": "a"},
            "prefers": {"zone": "a"},
            "resources": {"gpu": 1},
            "sticky": "key",
            "cpus": 2,
            "memory_mb": 512,
        }.items()
    },
    "env": ({"A": "1"}, lambda child: child.spec.environment),
    "limits": ((Limit("api"),), lambda child: child.spec.limits),
    "nice": (5, lambda child: child.spec.nice),
    "warm": (True, lambda child: child.spec.warm),
    "tags": (("night",), lambda child: child.spec.tags),
    "encoding": ("msgpack", lambda child: child.spec.payload.encoding),
    "priority": (-5, lambda child: child.priority),
    "run_at": (LATER, lambda child: dt.datetime.fromtimestamp(child.metadata.run_at / 1e6, dt.UTC)),
    "delay": (30, lambda child: (child.metadata.run_at - child.metadata.created_at) / 1e6),
    "sequence": ("account:7", lambda child: child.sequence),
    "at_most_once": (True, lambda child: child.spec.at_most_once),
}
# The field of the error, and the options of the child and of its parent.
REFUSED = [
    ("isolation", {"isolation": "minimal"}, {}),
    ("allow_read", {"allow_read": ["/data"]}, {"allow_read": ["/data/public"]}),
    ("allow_read", {"allow_read": ["data"]}, {}),
    ("allow_write", {"allow_write": ["/data"]}, {"allow_read": ["/data"]}),
    ("allow_net", {"allow_net": True}, {"allow_net": ["a.org:443"]}),
    ("allow_net", {"allow_net": ["b.org:443"]}, {"allow_net": ["a.org:443"]}),
    ("allow_net", {"allow_net": False}, {"isolation": "minimal"}),
    ("secrets", {"secrets": ["API_KEY"]}, {}),
    ("share", {"share": "other"}, {"share": "own"}),
    ("image", {"image": Image(packages=["six"])}, {}),
    ("include", {"include": ["missing.csv"]}, {}),
    ("input", {"input": {"notes.txt": b"text"}}, {}),
    ("encoding", {"encoding": "pickle"}, {}),
    ("unique_key", {"unique_key": "key", "unique_scope": "pending", "unique_policy": "replace"}, {}),
    ("workflow", {"workflow": True, "wait_for_quota": True}, {}),
    ("cleanup", {"cleanup": True}, {}),
    ("after", {"after": ["stranger"]}, {}),
    ("tags", {"tags": [TURN_TAG]}, {}),
    ("priority", {"priority": 0}, {"priority": -1}),
    ("timeout", {"timeout": 61}, {"timeout": 60}),
    ("timeout", {"timeout": None}, {"timeout": 60}),
    ("timeout", {"total_timeout": 30}, {"timeout": 60}),
    ("cpus", {"cpus": 2}, {"cpus": 1}),
    ("memory_mb", {"memory_mb": 512}, {"memory_mb": 256}),
]
NOT_SUBMITTED = {"schedule", "timezone", *SCHEDULE_POLICIES, "job_globals"}
"""These configure a sync or a check in the submitter, and are no part of a job."""


async def submit(rig, options, *, workflow=False, **parent):
    """Run one attempt of a parent, and return its child."""
    parent_id = await rig.start(lambda: job().submit(echo.options(**options), 1), workflow=workflow, **parent)
    await rig.step()
    if workflow:
        return (await rig.named(options.get("name", "echo")))[-1]
    return await rig.job(value_of(await rig.job(parent_id)))


@pytest.mark.usefixtures("plane")
async def test_every_option_is_tried():
    assert {*TAKEN, *(name for _, options, _ in REFUSED for name in options), *NOT_SUBMITTED} == OPTIONS.keys()


@pytest.mark.parametrize("name", TAKEN)
async def test_a_child_takes_an_option(rig, capsys, name):
    value, read = TAKEN[name]
    await rig.plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    child = await submit(rig, {name: value} | ({"retries": 1} if name.endswith("retry_on") else {}))
    assert read(child) == value
    assert not capsys.readouterr().err


@pytest.mark.parametrize(("field", "options", "parent"), REFUSED, ids=str)
async def test_a_child_is_refused_an_option(rig, field, options, parent):
    def body():
        with pytest.raises(blixard.UnsafeRun) as caught:
            job().submit(echo.options(**options), 1)
        return caught.value.field, bool(caught.value.hint)

    await rig.start(int, "stranger", workflow=False, delay=60)
    assert await rig.result(body, workflow=False, **parent) == [field, True]
    assert not await rig.named()


@pytest.mark.parametrize("workflow", [False, True])
async def test_a_child_inherits_the_rest_and_keeps_its_parents_limits(rig, workflow):
    for name in ("api", "disk"):
        await rig.plane.limits.set(NAMESPACE, name, LimitRule(concurrency=2))
    parent = {"retries": 2, "timeout": 60, "priority": 3, "allow_read": ["/data"], "share": "own"}
    added = {"limits": ["api"], "env": {"A": "1", "B": "1"}, "tags": ["a"]}
    options = {"limits": ["disk"], "env": {"B": "2"}, "tags": ["b"], "delay": 5}
    child = await submit(rig, options, workflow=workflow, **parent, **added)
    spec = child.spec
    assert (spec.retry.retries, spec.timeout, child.priority, spec.share) == (2, 60, 3, Share("own"))
    assert (spec.grants.read, spec.limits) == (("/data",), (Limit("api"), Limit("disk")))
    assert (spec.environment, spec.tags, spec.workflow) == ({"A": "1", "B": "2"}, ("a", "b"), False)


async def test_at_most_once_overrides_the_inherited_retries_of_lost_attempts(rig):
    child = await submit(rig, {"at_most_once": True}, retry=blixard.RetryPolicy(retries=2, max_lost=5))
    assert (child.spec.at_most_once, child.spec.retry.retries) == (True, 2)


async def test_a_declared_grant_replaces_that_of_the_parent(rig, tmp_path, monkeypatch):
    parent = {"allow_read": ["data", "/etc/shop"], "allow_write": ["/srv/a:/cache"], "allow_net": True}
    parent_id = await rig.start(
        lambda: job().submit(echo.options(allow_read=["data"], allow_net=False), 1), workflow=False, **parent
    )
    (tmp_path / "job").mkdir()
    monkeypatch.chdir(tmp_path / "job")
    grants = (await rig.job(value_of(await rig.finish(parent_id)))).spec.grants
    assert (grants.read, grants.network) == ((str(tmp_path / "data"),), False)
    assert (grants.write, grants.places) == (("/srv/a",), {"/srv/a": "/cache"})


@pytest.mark.parametrize("encoding", ["pickle", "msgpack"])
async def test_a_child_receives_its_arguments_in_its_encoding(rig, encoding):
    spec, new = rig.prepare(lambda: job().submit(echo.options(encoding=encoding), b"\xff"), workflow=False)
    spec = msgspec.structs.replace(spec, payload=msgspec.structs.replace(spec.payload, encoding=Encoding(encoding)))
    arguments = msgspec.Raw(write_value(Encoding(encoding), [["main"], {}]))
    request = SubmitRequest(spec=spec, jobs=[msgspec.structs.replace(new, arguments=arguments)])
    await rig.plane.submissions.submit(NAMESPACE, request)
    await rig.drain()
    assert calls == [b"\xff"]


async def test_a_child_without_retries_runs_once_under_a_wrapper(rig):
    broken.add("card")
    charge = echo.options(retries=0)
    wrapped = functools.wraps(charge)(lambda value: charge(value))  # noqa: PLW0108 -- a decorator's wrapper
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.conformance.services.workflows.jobs.echo", wrapped)
        parent = await rig.run(lambda: job().submit(wrapped, "card"), workflow=False, retries=2)
        assert (await rig.advance(value_of(parent), 60)).state == "failed"
    assert calls == ["card"]


async def test_a_child_waits_for_its_sibling(rig):
    def body():
        first = job().submit(echo.options(delay=60), "first")
        return job().submit(echo.options(after=first), "second")

    second = await rig.result(body, workflow=False)
    assert calls == []
    await rig.advance(second, 60)
    assert calls == ["first", "second"]


async def test_a_retry_finds_a_child_whose_options_have_changed(rig):
    def body():
        job().submit(echo.options(delay=job().attempt * 60, tags=[f"attempt {job().attempt}"]), 1)
        return 1 / (job().attempt - 1)

    parent = await rig.run(body, workflow=False, retries=1)
    value_of(await rig.advance(parent.id, 5))
    assert [child.spec.tags for child in await rig.named()] == [("attempt 1",)]


async def test_a_parent_from_before_0_10_passes_on_its_own_options(rig, capsys):
    await make_old(rig)
    child = await submit(rig, {"retries": 0, "unique_key": "key"}, retries=2)
    assert child.spec.retry.retries == 2
    assert "ignored options of " in capsys.readouterr().err


@pytest.mark.parametrize(
    "options",
    [
        {"workflow": True},
        {"retry": 3},
        {"delay": -1},
        {"nice": -1},
        {"allow_read": [["/data/../etc", None]]},
        {"image": "unknown"},
    ],
    ids=str,
)
async def test_the_server_validates_whatever_a_job_sends(rig, options):
    def body():
        with pytest.raises(InvalidRequest):
            job().ask("submit", ChildRequest(function="jobs:echo", arguments=[], key="1", options=options))

    await rig.result(body, workflow=False, allow_read=["/data"])
    assert not await rig.named()
