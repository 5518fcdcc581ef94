"""How long a call waits for a server that is silent, slow or gone. Most tests run on a simulated clock."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import math
import selectors
import socket
import threading
import weakref
from types import SimpleNamespace
from urllib.parse import urlsplit

import msgspec
import pytest

from blixard.client import calls, jobs
from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links import deadlines, http_link, outage
from blixard.client.links.http_link import ServerAddress
from blixard.client.opening import make_client_factory
from blixard.domain.job import NewJob
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError, OutcomeUnknown, ServerUnreachable, StoreUnavailable, Unavailable, WaitTimedOut
from blixard.protocol.routes import PROTOCOL_HEADER
from blixard.protocol.transport import connections, watchdog
from blixard.protocol.transport.connections import ConnectionBroken, NotConnected
from blixard.protocol.transport.problems import problem_from_error
from blixard.protocol.transport.tcp_options import ACK_SECONDS, SHORT_ACK_SECONDS
from tests.counterpart import receive
from tests.seeds import seeded
from tests.support.canned_server import Canned
from tests.support.garbage import without_collector
from tests.waiting import PATIENCE

SPEC = JobSpec(name="greet", payload=CommandPayload(argv=("true",)))
OURS = {PROTOCOL_HEADER: "1"}
RESULT = {"id": "x", "state": "completed", "outcome": "completed", "exit_code": 0}
BODY = msgspec.json.encode({"ids": ["x"], "created": 1, "ended": [RESULT]})
INSTALLED = {"retry_window": 5, "timeout": 5}


class SkippingSelector(selectors.SelectSelector):
    """Advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "the call would wait forever"
        self.now += timeout
        return []


@dataclasses.dataclass
class Node:
    """A server that responds to calls after ``delay``, and to probes after ``probe_delay``, until ``freezes_at``."""

    delay: float = 0.0
    probe_delay: float = 0.0
    freezes_at: float = math.inf
    is_cut_off: bool = False
    probe_response: Canned = dataclasses.field(default_factory=lambda: Canned(200, headers=OURS))
    refusals: int = 0
    resets: int = 0
    calls: list = dataclasses.field(default_factory=list)
    probes: int = 0

    async def respond(self, request):
        if self.is_cut_off:
            await asyncio.sleep(request.connect_seconds)
            raise NotConnected("timed out")
        is_probe = request.url.endswith("/health/live")
        self.probes += is_probe
        self.calls += [] if is_probe else [request]
        delay = self.probe_delay if is_probe else self.delay
        if delay > request.read_seconds or asyncio.get_running_loop().time() + delay >= self.freezes_at:
            await asyncio.sleep(request.read_seconds)
            raise ConnectionBroken("timed out")
        await asyncio.sleep(delay)
        if is_probe:
            return self.probe_response
        if len(self.calls) <= self.resets:
            raise ConnectionBroken("reset")
        if request.method != "POST":
            return Canned(404 if request.method == "HEAD" else 201, headers=OURS, body=b"")
        if len(self.calls) <= self.refusals:
            problem = msgspec.json.encode(problem_from_error(StoreUnavailable("no leader")))
            return Canned(503, headers={**OURS, "Retry-After": "1"}, body=problem)
        return Canned(200, headers=OURS, body=BODY)


class Balancer:
    """Passes requests to its nodes in turn."""

    def __init__(self, *nodes):
        self.nodes = itertools.cycle(nodes)

    async def respond(self, request):
        return await next(self.nodes).respond(request)


class Network:
    def __init__(self, nodes):
        self.nodes = {f"n{number}": node for number, node in enumerate(nodes)}

    async def send(self, request):
        return await self.nodes[urlsplit(request.url).hostname].respond(request)

    async def close(self):
        """Nothing is open."""


async def run_inline(function, *arguments):
    return function(*arguments)


def submit(client):
    return client.submit(SPEC)


@pytest.fixture
def simulate(monkeypatch):
    """Return a function that makes one call, and returns its result or type of error, and the simulated seconds."""
    selector = SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    monkeypatch.setattr(loop, "time", lambda: selector.now)
    for module in (calls, jobs, deadlines, http_link, outage):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=loop.time, time=loop.time))
    for module in (connections, watchdog):
        monkeypatch.setattr(module, "monotonic", loop.time)
    monkeypatch.setattr(loop, "run_in_executor", lambda _, *call: loop.create_task(run_inline(*call)))
    monkeypatch.setattr("random.random", seeded().random)  # the jitter of retries

    async def run(nodes, call, options):
        network = Network(nodes)
        address = ServerAddress(url=",".join(f"http://{name}" for name in network.nodes), **options)
        async with HttpClient(address, network) as client:
            client._link._server.was_reached = True
            try:
                outcome = await call(client)
            except BlixardError as error:
                outcome = type(error)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return outcome, round(loop.time(), 1)

    with contextlib.closing(loop):
        yield lambda *nodes, call=submit, **options: loop.run_until_complete(run(nodes, call, options))


@pytest.mark.parametrize(
    ("options", "seconds"), [(INSTALLED, 5), ({"timeout": 2}, 2), ({}, 60), ({"retry_window": 1}, 30)]
)
def test_a_frozen_server_is_given_up(simulate, options, seconds):
    assert simulate(Node(freezes_at=0), **options) == (OutcomeUnknown, seconds)


def test_a_frozen_node_behind_a_balancer_fails_no_call(simulate):
    outcome, _ = simulate(Balancer(Node(freezes_at=0), Node(), Node()), **INSTALLED)
    assert outcome == "x"


def test_a_write_that_cannot_connect_is_known_not_to_have_arrived(simulate):
    outcome, seconds = simulate(Node(is_cut_off=True), **INSTALLED)
    assert outcome is ServerUnreachable
    assert 5 <= seconds <= 5.5


def test_cancelled_probes_are_freed(simulate):
    """Each holds the buffers of a TLS connection, and a quiet client seldom collects reference cycles."""
    probes = []

    class TrackingNode(Node):
        async def respond(self, request):
            if request.url.endswith("/health/live"):
                probes.append(weakref.ref(asyncio.current_task()))
            return await super().respond(request)

    with without_collector():
        assert simulate(TrackingNode(delay=4, probe_delay=20), **INSTALLED) == ("x", 4)
        assert {probe() for probe in probes} == {None}


def test_a_slow_server_that_answers_probes_is_waited_for(simulate):
    node = Node(delay=28, probe_delay=3.5)
    assert simulate(node, **INSTALLED) == ("x", 28)
    assert len(node.calls) == 1


def test_a_server_that_freezes_during_a_slow_call_is_given_up(simulate):
    outcome, seconds = simulate(Node(delay=28, freezes_at=10), **INSTALLED)
    assert outcome is OutcomeUnknown
    assert 14 <= seconds <= 16.5


def test_a_failover_may_outlast_the_timeout(simulate):
    assert simulate(Node(delay=0.1, refusals=8), **INSTALLED) == ("x", 8.9)


@pytest.mark.parametrize(("status", "expected"), [(401, ("x", 20)), (502, (OutcomeUnknown, 5))])
def test_a_proxy_answers_the_probe(simulate, status, expected):
    assert simulate(Node(delay=20, probe_response=Canned(status)), **INSTALLED) == expected


def test_concurrent_calls_share_their_probes(simulate):
    async def submit_many(client):
        async def submit_later(delay):
            await asyncio.sleep(delay)
            return await submit(client)

        return set(await asyncio.gather(*(submit_later(number / 10) for number in range(50))))

    node = Node(delay=20, probe_delay=0.5)
    assert simulate(node, call=submit_many, **INSTALLED)[0] == {"x"}
    assert node.probes <= 12


def test_a_caller_can_cancel_a_supervised_call(simulate):
    async def submit_briefly(client):
        with pytest.raises(OutcomeUnknown):
            await submit(client)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(3):
                await submit(client)
        return asyncio.current_task().cancelling()

    assert simulate(Node(freezes_at=0), call=submit_briefly, **INSTALLED) == (0, 8)


def test_a_prompt_call_sends_no_probe(simulate):
    node = Node(delay=0.9)
    assert simulate(node, **INSTALLED) == ("x", 0.9)
    assert node.probes == 0


def test_a_large_request_has_no_short_limit(simulate):
    job = NewJob(arguments=msgspec.Raw(msgspec.json.encode(["x" * deadlines.SMALL_BYTES])))
    node = Node(delay=20, probe_delay=20)
    assert simulate(node, call=lambda client: client.submit(SPEC, job), **INSTALLED) == ("x", 20)
    assert node.calls[0].ack_seconds == ACK_SECONDS


@pytest.mark.parametrize("size", [10, 10 * deadlines.SMALL_BYTES])
def test_an_upload_does_not_start_on_a_frozen_server(simulate, size):
    outcome, seconds = simulate(Node(freezes_at=0), call=lambda client: client.put_blob(bytes(size)), **INSTALLED)
    assert issubclass(outcome, Unavailable)
    assert seconds == 5


def test_a_large_upload_is_retried_however_long_it_took(simulate):
    node = Node(freezes_at=0.5, delay=0.3)
    simulate(node, call=lambda client: client.put_blob(bytes(10 * deadlines.SMALL_BYTES)), **INSTALLED)
    assert [request.method for request in node.calls] == ["HEAD", "PUT", "HEAD"]


@pytest.mark.parametrize("options", [INSTALLED, {}, {"retry_window": 2, "timeout": 3}])
@pytest.mark.parametrize("fault", [{"freezes_at": 0}, {"is_cut_off": True}])
def test_a_silent_node_is_left(simulate, options, fault):
    outcome, seconds = simulate(Node(**fault), Node(delay=10), Node(), **options)
    assert outcome == "x"
    assert seconds < 13


def test_a_busy_node_is_not_left(simulate):
    other = Node()
    assert simulate(Node(delay=15, probe_delay=1), other, Node(), **INSTALLED) == ("x", 15)
    assert other.calls == []


def test_a_call_that_cannot_be_repeated_stays_at_its_node(simulate):
    other = Node()
    assert simulate(Node(freezes_at=0), other, call=lambda client: client.retry("x"))[0] is OutcomeUnknown
    assert other.calls == []


@pytest.mark.parametrize(("timeout", "seconds"), [(0, 2), (2, 3), (20, 21)])
def test_result_honors_its_timeout(simulate, timeout, seconds):
    outcome = simulate(Node(freezes_at=0), call=lambda client: client.result("x", timeout=timeout))
    assert outcome == (WaitTimedOut, seconds)


def test_result_waits_a_little_longer_for_a_busy_server(simulate):
    result, seconds = simulate(Node(delay=5), call=lambda client: client.result("x", timeout=0))
    assert (result.id, seconds) == ("x", 5)


def test_a_long_operation_fails_on_a_frozen_server(simulate):
    assert simulate(Node(freezes_at=0), call=lambda client: client.sandboxes.pause("box")) == (OutcomeUnknown, 68)


@pytest.mark.parametrize(
    ("call", "options", "expected"),
    [
        (submit, {}, [SHORT_ACK_SECONDS, ACK_SECONDS]),
        (lambda client: client.sandboxes.pause("box"), {}, [SHORT_ACK_SECONDS, ACK_SECONDS]),
        (submit, {"retry_window": 0}, [ACK_SECONDS]),
        (lambda client: client.retry("x"), {}, [ACK_SECONDS]),
    ],
)
def test_only_a_try_that_will_be_repeated_has_a_short_user_timeout(simulate, call, options, expected):
    node = Node(resets=1)
    simulate(node, call=call, **options)
    assert [request.ack_seconds for request in node.calls] == expected


def make_client(listener, timeout):
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    overrides = {"server.url": url, "server.token": "blx_" + "a" * 43, "server.timeout": timeout}
    return contextlib.closing(Client(make_client_factory(overrides)))


def test_a_frozen_server_on_loopback():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        make_client(listener, 0.1) as client,
        pytest.raises(ServerUnreachable, match="no response"),
    ):
        client.jobs()


def test_a_slow_server_on_loopback(monkeypatch):
    """The server responds to the call only after it has answered a probe on another connection."""
    monkeypatch.setattr(watchdog, "PROBE_AFTER_FRACTION", 0.0)
    response = b"HTTP/1.1 200 OK\r\nBlixard-Protocol: 1\r\nContent-Length: %d\r\n\r\n%b" % (len(BODY), BODY)
    requests = []

    def serve():
        with listener.accept()[0] as first, listener.accept()[0] as second:
            received = {receive(connection).split()[1]: connection for connection in (first, second)}
            for path, connection in sorted(received.items()):
                requests.append(path)
                connection.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as listener, make_client(listener, PATIENCE) as client:
        server = threading.Thread(target=serve, daemon=True)
        server.start()
        assert client.submit(SPEC) == "x"
        server.join()
    assert requests == [b"/api/v1/health/live", b"/api/v1/jobs"]
