"""Every option, through every way to submit from Python: it is applied or refused."""

import datetime as dt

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
    "job_globals": ["RATE"],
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


ALWAYS_REFUSED = {"schedule", "timezone", "cleanup"} | POLICIES
NOT_SENT = {"job_globals"}
"""The submitter applies it. See tests/integration/test_globals.py."""
# The way to submit, and the further options that it refuses. It must apply all others.
WAYS = {
    "submit": (lambda app, o: declared(app, o).submit(2), set()),
    "windowed map": (lambda app, o: list(declared(app, o).map([2], max_in_flight=1)), UNIQUE),
    "batch or map": (lambda app, o: declared(app, o).submit_batch([2]), UNIQUE),
    "chain": (lambda app, o: blixard.chain(declared(app, o).call(2)).submit(), set()),
    "group": (lambda app, o: blixard.group(declared(app, o).call(2)).submit(), set()),
    "transaction": (in_transaction, set()),
    "executor": (with_executor(lambda executor, _: executor.submit(jobs.double, 2)), UNIQUE),
    "chunks": (with_executor(lambda executor, _: executor.map(jobs.double, [2], chunksize=2)), UNIQUE),
    "executor of a job function": (
        with_executor(lambda executor, app: executor.submit(app.job(jobs.double), 2)),
        set(OPTIONS),
    ),
    "schedule": (
        lambda app, o: app.schedule("pulse", declared(app, o), 60, args=[2]),
        UNIQUE | {"after", "run_at"},
    ),
}


@pytest.fixture
def app():
    app = App("shop")
    with inline(app):
        yield app


@pytest.fixture
def requests(monkeypatch):
    """Record each submission that reaches the control plane, and stop it there."""
    found = []

    def capture(request):
        found.append((request.spec, msgspec.structs.replace(request.jobs[0], id=None)))
        raise InvalidRequest(CAPTURED)

    monkeypatch.setattr(submissions, "check_jobs", capture)
    return found


def test_every_option_has_a_value_here():
    assert VALUES.keys() == OPTIONS.keys()


@pytest.mark.parametrize("way", WAYS)
def test_each_option_is_applied_or_refused(app, requests, caplog, capsys, way):
    submit, refused = WAYS[way]
    refused = refused | ALWAYS_REFUSED

    def outcome(name):
        others = REQUIRES.get(name, {})
        with pytest.raises(InvalidRequest) as caught:
            submit(app, others | {name: VALUES[name]})
        if caught.value.message != CAPTURED:
            return "refused"
        with pytest.raises(InvalidRequest, match=CAPTURED):
            submit(app, others)
        return "dropped" if requests[-1] == requests[-2] and name not in NOT_SENT else "applied"

    expected = {name: "refused" if name in refused else "applied" for name in OPTIONS}
    assert {name: outcome(name) for name in OPTIONS} == expected
    assert (caplog.text, capsys.readouterr().err) == ("", "")


def test_an_executor_accepts_a_function_that_has_its_options(app):
    options = {"retries": 2, "queue": "default", "allow_net": False}
    with blixard.Executor(app, **options) as executor:
        assert executor.submit(declared(app, options | {"timeout": 9}), 2).result() == 4


@pytest.mark.parametrize(
    ("actual", "requested", "field"),
    [
        ({"isolation": "minimal"}, {"isolation": "standard"}, "isolation"),
        ({"isolation": "minimal"}, {"allow_net": False}, "allow_net"),
        ({"isolation": "minimal"}, {"allow_net": ["a.org:443"]}, "allow_net"),
        ({"allow_net": True}, {"allow_net": False}, "allow_net"),
        ({"allow_net": ["a.org:443", "b.org:443"]}, {"allow_net": ["a.org:443"]}, "allow_net"),
    ],
)
def test_a_restriction_of_an_executor_is_not_weakened(app, actual, requested, field):
    with pytest.raises(InvalidRequest) as caught:
        blixard.Executor(app, **requested).submit(declared(app, actual), 2)
    assert caught.value.field == field


@pytest.mark.parametrize(
    "options",
    [{"allow_read": [""]}, {"allow_write": ["/data", ""]}, {"include": [""]}, {"input": {"all": ""}}],
    ids=lambda options: next(iter(options)),
)
def test_an_empty_path_is_refused_when_the_job_is_submitted(app, options):
    """A job evaluates the decorator again, without the variable that held the path."""
    function, (name,) = app.job(**options)(jobs.double), options
    with pytest.raises(InvalidRequest, match=f"{name}: an empty path"):
        function.submit(2)
    assert function.options(**{name: []}).submit(2).result() == 4


@pytest.mark.parametrize("options", [{"timezone": "Asia/Tokyo"}, {"timezone": "Asia/Tokyo", "schedule": 60}])
def test_a_time_zone_needs_a_cron_expression(app, options):
    with pytest.raises(InvalidRequest, match="timezone applies only to a cron expression"):
        app.job(**options)(jobs.double).submit(2)


def test_a_scheduled_function_can_also_be_submitted(app):
    function = app.job(schedule="@daily", timezone="Asia/Tokyo", missed="skip")(jobs.double)
    assert function.options(priority=1).submit(2).result() == 4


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


def test_a_start_after_the_total_timeout_is_refused(app):
    with pytest.raises(InvalidRequest, match="ends before run_at"):
        declared(app, {"run_at": dt.datetime(2099, 1, 1, tzinfo=dt.UTC), "total_timeout": 3}).submit(2)
