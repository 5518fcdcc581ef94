"""Keys that jobs use and never see, against a host with TLS that tells what it was sent."""

from __future__ import annotations

import http.server
import os
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard import CommandPayload, InvalidRequest, JobSpec, Sandbox, open_client
from blixard.client.blocking import Client
from blixard.domain.grants import Grants
from blixard.domain.state_machine import JobState
from tests.integration.serve_rig import running
from tests.support.certificates import make_certificate

SECRET = "sk-never-to-be-seen"
ASK = """
import http.client, sys
def ask(path, method="GET", body=None, headers={}):
    link = http.client.HTTPConnection("service.key", timeout=60)
    link._validate_path = lambda url: None
    link.request(method, path, body, headers)
    answer = link.getresponse()
    return answer.status, answer.read().decode()
"""


class Service(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key, own = self.headers.get("X-Key"), self.headers.get("X-Own")
        words = f"{self.command} {self.path} key={key} own={own} body={len(body)}"
        self.send_response(200)
        self.send_header("Content-Length", str(len(words)))
        self.end_headers()
        self.wfile.write(words.encode())

    def do_GET(self) -> None:
        self.do_POST()

    def log_message(self, *words: object) -> None:
        """Say nothing."""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """Return the address of a host with TLS, and its certificate."""
    place = tmp_path_factory.mktemp("service")
    make_certificate(place / "own.pem", place / "key.pem")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(place / "own.pem", place / "key.pem")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}", place / "own.pem"
        server.shutdown()


@pytest.fixture(scope="module")
def client(service: tuple[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    data_dir = tmp_path_factory.mktemp("keys") / "data"
    before = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = str(service[1])
    with running(data_dir, worker=True), Client(lambda: open_client(data_dir=data_dir)) as found:
        if before is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = before
        found.secrets.set("service", SECRET, host=service[0], header="X-Key: token {}")
        yield found


def run(client: Client, code: str, hosts: tuple[str, ...]) -> str:
    """Run Python code as a command, and return its output."""
    payload = CommandPayload(argv=("python3", "-c", ASK + code))
    job = client.submit(JobSpec(name="ask", payload=payload, grants=Grants(hosts=hosts)))
    assert client.result(job, timeout=60).state is JobState.COMPLETED
    return b"".join(entry.data for entry in client.logs(job).entries).decode()


def test_a_job_uses_a_key_that_it_never_sees(client: Client, service: tuple[str, Path]) -> None:
    code = f"""
import os
print(ask("/v1/chat?model=a%2Fb", "POST", b"x" * 300_000, {{"X-Own": "1", "x-key": "mine"}}))
print("{SECRET[:8]}" in str(os.environ))
"""
    said = run(client, code, (service[0], "service.key"))
    assert said == "(200, 'POST /v1/chat?model=a%2Fb key=token *** own=1 body=300000')\nFalse\n"


@pytest.mark.parametrize("path", ["@example.org/", "http://example.org/", "//example.org/", "", "x"])
def test_no_request_leads_the_key_to_another_host(client: Client, service: tuple[str, Path], path: str) -> None:
    said = run(client, f"print(ask({path!r}))", (service[0], "service.key"))
    assert said.startswith("(400, ") or "key=token ***" in said, "the host itself was asked"


def test_a_private_address_has_to_be_allowed_itself(client: Client) -> None:
    said = run(client, "print(ask('/'))", ("service.key",))
    assert "(502, " in said
    assert "allow that address explicitly as well" in said


def test_what_is_a_key_is_no_secret_and_the_other_way_round(client: Client) -> None:
    client.secrets.set("PLAIN", "a plain secret")
    client.secrets.set("plain", "a plain secret")
    payload = CommandPayload(argv=("true",))
    with pytest.raises(InvalidRequest, match="service is a proxied credential, which jobs cannot read"):
        client.submit(JobSpec(name="read", payload=payload, secrets=("service",)))
    with pytest.raises(InvalidRequest, match="plain is a readable secret"):
        client.submit(JobSpec(name="read", payload=payload, grants=Grants(hosts=("plain.key",))))
    with pytest.raises(InvalidRequest, match="proxied credential 'other' not found"):
        client.submit(JobSpec(name="read", payload=payload, grants=Grants(hosts=("other.key",))))
    assert {secret.name: secret.host for secret in client.secrets.list()}["PLAIN"] is None


@pytest.mark.parametrize(
    ("name", "value", "host", "header", "said"),
    [
        ("Upper", SECRET, "a.example", "X: {}", "invalid credential name"),
        ("name", SECRET, "a.example", "X {}", "not a valid header"),
        ("name", SECRET, "a.example", "X: y", "not a valid header"),
        ("name", f"{SECRET}\r\nX: y", "a.example", "X: {}", "line break"),
        ("name", SECRET, "a b", "X: {}", "not a valid host name"),
        ("name", SECRET, "other.key", "X: {}", "refers to a proxied credential"),
    ],
)
def test_wrong_keys_are_refused(client: Client, name: str, value: str, host: str, header: str, said: str) -> None:
    with pytest.raises(InvalidRequest, match=said):
        client.secrets.set(name, value, host=host, header=header)


def test_a_sandbox_uses_a_key_too(client: Client, service: tuple[str, Path]) -> None:
    with Sandbox.create(client=client, allow_net=["service.key", service[0]]) as box:
        done = box.commands.run(["python3", "-c", f"{ASK}print(ask('/models'))"])
    assert done.stdout == "(200, 'GET /models key=token *** own=None body=0')\n"
