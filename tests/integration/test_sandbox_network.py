"""A sandbox or virtual machine with allowed hosts reaches these and nothing else, whatever its code tries."""

from __future__ import annotations

import asyncio
import http.server
import json
import os
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.contract import BackendSettings
from tests.conformance.backends.conftest import HARNESSES, root, shared_root, started
from tests.conformance.backends.harness import BackendHarness, Rig
from tests.integration.own_network import own_network

__all__ = ["own_network", "root", "shared_root"]
SANDBOXES = [harness for harness in HARNESSES if harness.name.startswith(("sandbox", "microvm-s"))]
ATTACK = """
import json, socket, sys
allowed, other = int(sys.argv[1]), int(sys.argv[2])

def attempt(family, address):
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.settimeout(5)
        try:
            sock.connect(address)
            return "connected"
        except OSError as error:
            return type(error).__name__

V4, V6 = socket.AF_INET, socket.AF_INET6
seen = {
    "metadata": attempt(V4, ("169.254.169.254", 80)),
    "host's loopback, other port": attempt(V4, ("127.0.0.1", other)),
    "other loopback address": attempt(V4, ("127.0.0.2", allowed)),
    "public address": attempt(V4, ("8.8.8.8", 53)),
    "private address": attempt(V4, ("10.0.2.2", allowed)),
    "loopback, IPv6": attempt(V6, ("::1", allowed)),
    "mapped": attempt(V6, ("::ffff:127.0.0.1", other)),
    "public, IPv6": attempt(V6, ("2606:4700::1111", 443)),
    "any": attempt(V4, ("0.0.0.0", other)),
    "host's names": "resolved",
}
try:
    socket.getaddrinfo("example.org", 80)
except OSError:
    seen["host's names"] = "unknown"
try:
    socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    seen["raw"] = "made"
except OSError as error:
    seen["raw"] = type(error).__name__
with socket.socket(V4, socket.SOCK_DGRAM) as udp:
    try:
        udp.sendto(b"x", ("8.8.8.8", 53))
        seen["udp"] = "sent"
    except OSError as error:
        seen["udp"] = type(error).__name__
print(json.dumps(seen))
"""


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/redirect":
            self.send_response(302)
            self.send_header("Location", "http://169.254.169.254/latest/meta-data")
            self.end_headers()
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"content " * (2_000_000 if self.path == "/much" else 100_000))

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 -- the base class's word
        del format, args


@pytest.fixture
def ports() -> Iterator[tuple[int, int]]:
    """Two servers of this machine, which listen on each address of its own network: one is to be allowed."""
    host = "" if os.geteuid() == 0 else "127.0.0.1"
    servers = [http.server.ThreadingHTTPServer((host, 0), Handler) for _ in range(2)]
    threads = [threading.Thread(target=server.serve_forever) for server in servers]
    for thread in threads:
        thread.start()
    yield servers[0].server_port, servers[1].server_port
    for server, thread in zip(servers, threads, strict=True):
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture(scope="module", params=SANDBOXES, ids=lambda harness: str(harness.name))
def harness(request):
    return request.param


@pytest.fixture
async def rig(harness: BackendHarness, root: Path) -> AsyncIterator[Rig]:
    scratch = root / "scratch"
    scratch.mkdir(mode=0o700)
    settings = BackendSettings(scratch=scratch, slots=2, grace_seconds=3.0, **harness.settings)
    async with started(harness, root, settings) as rig:
        yield rig


async def test_an_allowed_host_is_reached(rig: Rig, ports: tuple[int, int]) -> None:
    source = (
        "import sys, urllib.request\n"
        "print(len(urllib.request.urlopen(f'http://127.0.0.1:{sys.argv[1]}/').read()), "
        "open('/etc/hosts').read().count('a.example'))"
    )
    grants = Grants(hosts=(f"127.0.0.1:{ports[0]}", "a.example:80"))
    outcome, heard = await rig.run(rig.program(source, [str(ports[0])], grants=grants))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert heard.stdout == "800000 1\n"


async def test_a_slow_program_that_sends_no_more_gets_the_whole_answer(rig: Rig, ports: tuple[int, int]) -> None:
    source = (
        "import socket, sys, time\n"
        "server = socket.socket()\n"
        "server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)\n"
        "server.connect(('127.0.0.1', int(sys.argv[1])))\n"
        "server.sendall(b'GET /much HTTP/1.0\\r\\n\\r\\n')\n"
        "server.shutdown(socket.SHUT_WR)\n"
        "time.sleep(1)  # the answer is under way by then\n"
        "print(server.makefile('rb').read().count(b'content '))"
    )
    grants = Grants(hosts=(f"127.0.0.1:{ports[0]}",))
    outcome, heard = await rig.run(rig.program(source, [str(ports[0])], grants=grants))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert heard.stdout == "2000000\n"


async def test_nothing_else_is_reached(rig: Rig, ports: tuple[int, int]) -> None:
    grants = Grants(hosts=(f"127.0.0.1:{ports[0]}", "10.9.8.7:5432"))
    outcome, heard = await rig.run(rig.program(ATTACK, [str(ports[0]), str(ports[1])], grants=grants))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    seen = json.loads(heard.stdout)
    assert "connected" not in seen.values(), seen
    assert (seen["host's names"], seen["udp"], seen["raw"]) == ("unknown", "OSError", "PermissionError")


async def test_a_redirect_leads_nowhere(rig: Rig, ports: tuple[int, int]) -> None:
    source = (
        "import sys, urllib.request, urllib.error\n"
        "try:\n    urllib.request.urlopen(f'http://127.0.0.1:{sys.argv[1]}/redirect', "
        "timeout=60)\n    print('followed')\n"
        "except urllib.error.URLError as error: print('refused', type(error.reason).__name__)"
    )
    execution = rig.program(source, [str(ports[0])], grants=Grants(hosts=(f"127.0.0.1:{ports[0]}",)))
    _, heard = await rig.run(execution)
    assert heard.stdout == "refused OSError\n"


async def test_a_name_for_a_private_address_is_refused_and_told(rig: Rig) -> None:
    import socket

    name = socket.gethostname()
    try:
        found = socket.gethostbyname(name)
    except OSError:
        name, found = "ip6-localhost", "::1"
    source = (
        "import socket, sys\nsock = socket.create_connection((sys.argv[1], 80), timeout=30)\n"
        "try: print('read', sock.recv(10))\nexcept OSError: print('reset')\n"
    )
    outcome, heard = await rig.run(rig.program(source, [name], grants=Grants(hosts=(f"{name}:80",))))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert heard.stdout in {"reset\n", "read b''\n"}
    assert f"resolves to {found}" in heard.stderr or "cannot be reached" in heard.stderr


async def test_connections_do_not_wait_for_each_other(rig: Rig, ports: tuple[int, int]) -> None:
    source = (
        "import socket, sys, urllib.request\nurl = f'http://127.0.0.1:{sys.argv[1]}/'\n"
        "idle = [urllib.request.urlopen(url) for _ in range(8)]  # nobody reads these yet\n"
        "print(len(urllib.request.urlopen(url).read()), sum(len(answer.read()) for answer in idle))"
    )
    execution = rig.program(source, [str(ports[0])], grants=Grants(hosts=(f"127.0.0.1:{ports[0]}",)))
    outcome, heard = await rig.run(execution)
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert heard.stdout == f"800000 {8 * 800_000}\n"


async def test_what_a_job_sends_arrives_whole(rig: Rig) -> None:
    received: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def count(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.set_result(len(await reader.read(-1)))
        writer.write(b"thanks")
        writer.close()

    async with await asyncio.start_server(count, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        source = (
            "import socket, sys\nsock = socket.create_connection(('127.0.0.1', int(sys.argv[1])))\n"
            "sock.sendall(bytes(3_000_000))\nsock.shutdown(socket.SHUT_WR)\nprint(sock.recv(100))"
        )
        execution = rig.program(source, [str(port)], grants=Grants(hosts=(f"127.0.0.1:{port}",)))
        outcome, heard = await rig.run(execution)
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert (heard.stdout, await received) == ("b'thanks'\n", 3_000_000)
