"""Unusual and malformed messages for Celery's own worker. None of them ends it."""

import base64
import copy
import json

import msgspec
import pytest

from blixard.domain.job import NewJob
from blixard.protocol.topics import TopicKind, TopicMessage
from tests.counterparts.celery_rig import POOLS, open_celery_project
from tests.seeds import seeded
from tests.waiting import PATIENCE, until

MISSING = object()
UNKNOWN_TYPE = {"__type__": "money", "__value__": 1}
VALUES = [
    *(None, True, -1, 1e300, 10**400, "", "text", [], [[]], ["a", "b"], {}, {"a": {}}, UNKNOWN_TYPE),
    {"__type__": "decimal", "__value__": "NaN"},
    json.loads("[" * 600 + "]" * 600),
]
SETUPS = [
    pytest.param(("prefork", "celery_stack", 40), id="sample"),
    pytest.param(("prefork", "celery_stack", None), id="all", marks=pytest.mark.release),
    pytest.param(("prefork", "celery_oldest", 100), id="oldest", marks=pytest.mark.release),
    *(pytest.param((pool, "celery_stack", 100), id=pool, marks=pytest.mark.release) for pool in POOLS[1:]),
]
"""The pool, the version of Celery, and how many of the generated messages each test sends."""


@pytest.fixture(scope="module", params=SETUPS)
def project(request, tmp_path_factory):
    pool, packages, sample = request.param
    with open_celery_project(tmp_path_factory, packages=packages) as project:
        project.environment |= {"WITH_BROADCAST": "1", "WITH_PICKLE": "1", "C_FORCE_ROOT": "1"}
        project.worker = project.start_worker("-c1", f"--pool={pool}", "-E", "-nown@shop", "--without-mingle")
        project.sample = sample
        yield project


only_once = pytest.mark.parametrize("project", SETUPS[:1], indirect=True)


def mutate(value):
    """Yield copies of a JSON value, each with one part replaced or removed."""
    yield from VALUES
    keys = range(len(value)) if isinstance(value, list) else value if isinstance(value, dict) else ()
    for key in keys:
        for part in (MISSING, *mutate(value[key])):
            changed = copy.copy(value)
            if part is MISSING:
                del changed[key]
            else:
                changed[key] = part
            yield changed


def choose(project, values):
    values = list(values)
    return seeded().sample(values, project.sample) if project.sample else values


def publish(project, kind, exchange, bodies, **fields):
    topic = f"celery:{project.home.name}/{exchange}"
    project.client.topics.publish(TopicMessage(kind=kind, topic=topic, body=body, **fields) for body in bodies)


def wait(project, condition):
    until(lambda: project.worker.poll() is not None or condition(), progress=lambda: len(project.events))
    assert project.worker.poll() is None


def check_worker(project):
    wait(project, lambda: project.evaluate("app.control.ping(['own@shop'])") == [{"own@shop": {"ok": "pong"}}])
    task = project.evaluate("add.delay(1, 2)")
    wait(project, lambda: project.client.job(task).state == "completed")


def generate_tasks(project):
    """Return the spec of a task, and malformed versions of its message."""
    job = project.client.job(project.evaluate("record.apply_async(['generated'], serializer='json')"))
    envelope = json.loads(json.loads(bytes(job.arguments))[0][0])
    payloads = mutate(json.loads(base64.b64decode(envelope["body"])))
    with_payloads = [envelope | {"body": base64.b64encode(json.dumps(each).encode()).decode()} for each in payloads]
    bad_options = envelope | {"body": base64.b64encode(b"[[], {}, 1]").decode()}
    failing_later = [{"shadow": [[]]}, {"timelimit": ["a", None]}, {"timelimit": [1]}, {"stamped_headers": 7}]
    fixed = [envelope | {"headers": envelope["headers"] | headers} for headers in failing_later]
    return job.spec, [{}, bad_options, *choose(project, [*mutate(envelope), *with_payloads]), *fixed]


def test_first_broadcast(project):
    project.evaluate("record.apply_async(['first broadcast'], queue='everyone')")
    wait(project, lambda: "first broadcast" in project.events)


def test_malformed_commands(project):
    address = {"exchange": "reply.celery.pidbox", "routing_key": "nobody"}
    common = {"destination": None, "pattern": "*", "matcher": "glob", "ticket": "1", "reply_to": address}
    arguments = {
        "query_task": {"ids": ["a"]},
        "revoke": {"task_id": "a", "terminate": True, "signal": "TERM"},
        "revoke_by_stamped_headers": {"headers": {"a": "b"}},
        "cancel_consumer": {"queue": "a"},
        "rate_limit": {"task_name": "shop.limited", "rate_limit": "1/s"},
        "hello": {"from_node": "other", "revoked": ["a"]},
        "election": {"id": "a", "topic": "a", "action": "a"},
    }
    commands = [{"method": name, "arguments": each} for name, valid in arguments.items() for each in mutate(valid)]
    commands += [each | {"method": "ping"} for each in mutate(common) if isinstance(each, dict)]
    fixed = [
        {"method": "ping", "arguments": {"amount": UNKNOWN_TYPE}},
        {"method": "cancel_consumer", "arguments": {"queue": [[]]}},
        *({"method": "add_consumer", "arguments": {"queue": name}} for name in (7, "x" * 100_000)),
    ]
    publish(project, TopicKind.COMMANDS, "celery.pidbox", fixed)
    for clock in ("text", UNKNOWN_TYPE, 10**4300 - 1):
        publish(project, TopicKind.COMMANDS, "celery.pidbox", [{"method": "ping"}], headers={"clock": clock})
    publish(project, TopicKind.COMMANDS, "celery.pidbox", choose(project, commands))
    check_worker(project)
    assert "Dropping a message from the topic" in project.log
    assert "Control command error" not in project.log, "Celery has reset its mailbox, and skipped commands"


def test_costly_patterns(project):
    costly = [("pcre", "(|){99}!"), ("pcre", ".*" * 99 + "!"), ("glob", "[" * 500_000)]
    commands = [{"method": "ping", "matcher": matcher, "pattern": pattern} for matcher, pattern in costly]
    publish(project, TopicKind.COMMANDS, "celery.pidbox", commands)
    wait(project, lambda: project.log.count("pattern takes more than") == len(costly))
    for matcher, pattern in (("glob", "o*@sh?p"), ("pcre", r"(own|other)\d*@(\w+\.)*shop$")):
        ping = f"app.control.inspect(pattern={pattern!r}, matcher={matcher!r}, limit=1, timeout=60).ping()"
        assert project.evaluate(ping) == {"own@shop": {"ok": "pong"}}


def test_malformed_events(project):
    common = {"hostname": "other", "clock": 1, "timestamp": 1.0, "utcoffset": 0, "pid": 1, "freq": 2.0}
    election = {"id": "a", "topic": "a", "action": "a", "cver": 1}
    for name in ("worker-online", "worker-heartbeat", "worker-elect", "worker-elect-ack"):
        events = choose(project, mutate(common | election | {"type": name}))
        publish(project, TopicKind.EVENTS, "celeryev", [{}, *events], key=name.replace("-", "."))
    check_worker(project)


def test_malformed_replies(project):
    """A starting worker collects the replies of its neighbors in the same way."""
    mailbox = "app.control.mailbox(app.connection())"
    address = project.evaluate(f"(mailbox := {mailbox}).oid")
    project.evaluate("mailbox._publish('ping', {}, ['nobody'], reply_ticket='1')")
    malformed = [each for each in VALUES if each == UNKNOWN_TYPE or not isinstance(each, dict)]
    publish(project, TopicKind.REPLIES, f"reply.celery.pidbox/{address}", [*malformed, {"other": "valid"}])
    collect = "mailbox._collect('1', timeout=60, callback=lambda reply: record(reply['other']) / 0)"
    assert project.evaluate(collect) == "ZeroDivisionError", "the caller's own error is not dropped"
    assert "valid" in project.events


def test_malformed_broadcasts(project):
    _, envelopes = generate_tasks(project)
    publish(project, TopicKind.BROADCASTS, "everyone", envelopes)
    project.evaluate("record.apply_async(['last broadcast'], queue='everyone')")
    wait(project, lambda: "last broadcast" in project.events)
    check_worker(project)


def test_malformed_jobs(project):
    spec, envelopes = generate_tasks(project)
    arguments = [msgspec.Raw(msgspec.json.encode([[json.dumps(each)], {}])) for each in envelopes]
    jobs = [project.client.submit(spec, NewJob(arguments=each)) for each in arguments]
    check_worker(project)
    project.wait_until_idle()
    assert project.client.job(jobs[0]).state == project.client.job(jobs[-1]).state == "failed"


@only_once
@pytest.mark.parametrize(
    ("data", "shown"),
    [("{1, 2}", "{1, 2}"), ("{(1, 2): range(3)}", "range(0, 3)"), ("'x' * 5 * 2**20", "xxx...")],
    ids=["set", "key", "large"],
)
def test_inspection_shows_any_argument(project, data, shown):
    inspect = "app.control.inspect(['own@shop'], timeout=60)"
    running = project.evaluate(f"block.delay('inspected', data={data})")
    delayed = project.evaluate(f"block.s('inspected', data={data}).apply_async(countdown=600)")
    wait(project, lambda: project.client.job(running).state == "in_progress")
    replies = [project.evaluate(f"{inspect}.{command}()") for command in ("active", "scheduled")]
    for task in (running, delayed):
        project.client.cancel(task)
    for reply in replies:
        assert shown in str(reply)
        assert len(str(reply)) < 10_000


@only_once
@pytest.mark.parametrize("mode", ["warm", "cold"])
def test_sending_at_exit(project, mode):
    assert project.start("late_sender", mode).wait(PATIENCE) == 0
    check_worker(project)
    project.wait_until_idle()
    earlier = ["main", *["racing"] * 10, "thread", "coroutine"] if mode == "warm" else []
    sent = [event.removeprefix(f"{mode} ") for event in project.events if event.startswith(mode)]
    assert sorted(sent) == sorted([*earlier, "handler"])
