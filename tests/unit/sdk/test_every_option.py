"""Every option, through every way to submit from Python: it reaches the control plane, is refused, or warns."""

import datetime as dt
import re

import msgspec
import pytest

import blixard
from blixard import App, RetryPolicy
from blixard.core.services.jobs import submissions
from blixard.domain.rules.options import OPTIONS
from blixard.errors import InvalidRequest
from blixard.testing import inline
from tests.unit.sdk import jobs

pytestmark = pytest.mark.integration

VALUES = {
    "name": "other",
    "queue": "slow",
    "isolation": "maximum",
    "retries": 3,
    "retry": RetryPolicy(retries=2, delay=5),
    "retry_on": ConnectionError,
    "no_retry_on": ValueError,
    "timeout": 30,
    "heartbeat_timeout": 30,
    "expires": 30,
    "total_timeout": 30,
    "grace": 0,
    "env": {"A": "1"},
    "allow_read": ["/data"],
    "allow_write": ["/data"],
    "allow_net": True,
    "input": {"notes.txt": b"text"},
    "labels": {"zone": "a"},
    "prefers": {"zone": "a"},
    "resources": {"gpu": 1},
    "sticky": "key",
    "limits": ["api"],
    "share": "tenant",
    "cpus": 2,
    "memory_mb": 512,
    "nice": 5,
    "warm": True,
    "image": "science",
    "vm_mode": "service",
    "secrets": ["API_KEY"],
    "tags": ["night"],
    "encoding": "msgpack",
    "include": ["README.md"],
    "priority": 5,
    "run_at": dt.datetime(2100, 1, 1, tzinfo=dt.UTC),
    "delay": 30,
    "schedule": "@daily",
    "timezone": "Europe/Berlin",
    "missed": "all",
    "max_missed": 5,
    "overlap": "skip",
    "jitter": 3,
    "unique_key": "other",
    "unique_scope": "pending",
    "unique_policy": "replace",
    "sequence": "account:7",
    "after": ["first"],
    "max_output_bytes": 10,
    "workflow": True,
    "cleanup": True,
    "at_most_once": True,
    "wait_for_quota": True,
}
UNIQUE = {"unique_key", "unique_scope", "unique_policy"}
POLICIES = {"missed", "max_missed", "overlap", "jitter"}
"""Always refused without a schedule."""
REQUIRES = {
    "retry_on": {"retries": 1},
    "no_retry_on": {"retries": 1},
    "image": {"isolation": "maximum"},
    "wait_for_quota": {"workflow": True},
    **{name: {"unique_key": "key", "unique_policy": "reject"} for name in UNIQUE},
}
CAPTURED = "captured by the test"


def in_transaction(app, options):
    with app.transaction():
        declared(app, options).submit(2)


def declared(app, options):
    return app.job(jobs.double).options(**options)


def with_executor(use):
    def way(app, options):
        with blixard.Executor(app, **options) as executor:
            use(executor, app)

    return way


def as_child(app, options):
    errors = []

    def submit():
        try:
            blixard.current_job().submit(declared(app, options), 2)
        except InvalidRequest as error:
            errors.append(error)

    run_as_parent(app, submit)
    raise errors[0]


def run_as_parent(app, function, **options):
    jobs.hooks.append(function)
    app.job(**options)(jobs.call_hook).submit().result()


IGNORED = {"schedule", "timezone", "cleanup"}
EVERYTHING = set(OPTIONS)
CONFINING = {"isolation", "image", "vm_mode"}
# The way to submit, the options that it refuses, and those that it warns about. It must apply all others.
WAYS = {
    "submit": (lambda app, o: declared(app, o).submit(2), set(), IGNORED),
    "windowed map": (lambda app, o: list(declared(app, o).map([2], max_in_flight=1)), UNIQUE, IGNORED),
    "batch or map": (lambda app, o: declared(app, o).submit_batch([2]), UNIQUE, IGNORED),
    "chain": (lambda app, o: blixard.chain(declared(app, o).call(2)).submit(), set(), IGNORED),
    "group": (lambda app, o: blixard.group(declared(app, o).call(2)).submit(), set(), IGNORED),
    "transaction": (in_transaction, set(), IGNORED),
    "executor": (with_executor(lambda executor, _: executor.submit(jobs.double, 2)), UNIQUE, IGNORED),
    "chunks": (with_executor(lambda executor, _: executor.map(jobs.double, [2], chunksize=2)), UNIQUE, IGNORED),
    "executor of a job function": (
        with_executor(lambda executor, app: executor.submit(app.job(jobs.double), 2)),
        CONFINING,
        EVERYTHING - CONFINING,
    ),
    "child": (as_child, CONFINING, EVERYTHING - CONFINING - {"sequence"}),
    "schedule": (
        lambda app, o: app.schedule("pulse", declared(app, o), 60, args=[2]),
        UNIQUE | {"after", "run_at"},
        IGNORED,
    ),
}


@pytest.fixture
def app():
    app = App("shop")
    with inline(app):
        yield app


@pytest.fixture
def requests(monkeypatch):
    """Record each submission that reaches the control plane, except a parent's, and stop it there."""
    found, check = [], submissions.check_jobs

    def capture(request):
        if request.spec.payload.function.endswith(":call_hook"):
            return check(request)
        found.append((request.spec, msgspec.structs.replace(request.jobs[0], id=None)))
        raise InvalidRequest(CAPTURED)

    monkeypatch.setattr(submissions, "check_jobs", capture)
    return found


def test_every_option_has_a_value_here():
    assert VALUES.keys() == OPTIONS.keys()


@pytest.mark.parametrize("way", WAYS)
def test_no_option_is_silently_dropped(app, requests, caplog, capsys, way):
    submit, refused, warned = WAYS[way]
    refused = refused | POLICIES
    warned = warned - POLICIES

    def outcome(name):
        others = REQUIRES.get(name, {})
        with pytest.raises(InvalidRequest) as caught:
            submit(app, others | {name: VALUES[name]})
        if caught.value.message != CAPTURED:
            return "refused"
        if re.search(rf"\b{name} is ignored|ignored options.*\b{name}\b.*\(", caplog.text + capsys.readouterr().err):
            return "warned"
        with pytest.raises(InvalidRequest, match=CAPTURED):
            submit(app, others)
        return "dropped" if requests[-1] == requests[-2] else "applied"

    expected = {name: "refused" if name in refused else "warned" if name in warned else "applied" for name in OPTIONS}
    assert {name: outcome(name) for name in OPTIONS} == expected


def test_a_child_that_repeats_the_options_of_its_parent_is_silent(app, capsys):
    options = {"isolation": "minimal", "retries": 2, "allow_read": ["tests"], "encoding": "typed", "priority": 0}
    run_as_parent(app, lambda: blixard.current_job().submit(declared(app, options), 2), **options)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("actual", "requested", "field"),
    [
        ({"isolation": "minimal"}, {"isolation": "standard"}, "isolation"),
        ({"isolation": "minimal"}, {"allow_net": ["a.org:443"]}, "allow_net"),
        ({"allow_net": True}, {"allow_net": False}, "allow_net"),
        ({"allow_net": ["a.org:443", "b.org:443"]}, {"allow_net": ["a.org:443"]}, "allow_net"),
    ],
)
def test_a_restriction_that_would_be_weakened_is_refused(app, actual, requested, field):
    with pytest.raises(blixard.JobFailed, match=f"{field}=.* cannot be enforced: a child job"):
        run_as_parent(app, lambda: blixard.current_job().submit(declared(app, requested), 2), **actual)
    with pytest.raises(InvalidRequest, match="cannot be enforced") as caught:
        blixard.Executor(app, **requested).submit(declared(app, actual), 2)
    assert caught.value.field == field


def test_isolation_minimal_refuses_to_deny_the_network(app):
    function = declared(app, {"isolation": "minimal", "allow_net": False})
    for submit in (lambda: function.submit(2), lambda: list(function.map([2])), lambda: function.submit(2)):
        with pytest.raises(InvalidRequest, match="allow_net=False cannot be enforced"):
            submit()
    assert not app.client.jobs().jobs


def test_an_option_that_the_job_cannot_use_warns_once(app, caplog):
    for _ in range(2):
        declared(app, {"warm": True, "input": VALUES["input"]}).submit(2)
    (message,) = caplog.messages
    assert message.startswith("shop.double: warm is ignored: a job with input files always runs in a new process")
    assert 'warm="keep"' in message


def test_a_start_after_the_total_timeout_warns(app, caplog):
    declared(app, {"run_at": dt.datetime(2099, 1, 1, tzinfo=dt.UTC), "total_timeout": 3}).submit(2)
    assert "will fail without running" in caplog.text
