"""Ports of sandboxes: host names of their own through a server, and forwarded ports of this machine."""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import msgspec
import pytest

from blixard import Client, Sandbox, errors, open_client
from blixard.domain.rules.limits import MAX_PORT_CONNECTIONS
from blixard.protocol.ports import SandboxPort
from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.integration.serve_rig import Running, running
from tests.integration.terminal_rig import PROGRAM
from tests.support.sandboxes import SECONDS, fetch, start_page


@pytest.fixture(scope="module")
def data_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("ports") / "data"


@pytest.fixture(scope="module")
def server(data_dir: Path) -> Iterator[Running]:
    with running(data_dir) as started:
        yield started


@pytest.fixture(scope="module")
def client(server: Running) -> Iterator[Client]:
    with Client(lambda: open_client(server=server.url)) as made:
        yield made


@pytest.fixture(scope="module")
def box(client: Client) -> Iterator[Sandbox]:
    with Sandbox.create(client=client) as made:
        start_page(made)
        yield made


# -- pages -------------------------------------------------------------------------------------------------------------


def test_a_link_opens_a_page_of_another_origin_than_the_api(server: Running, box: Sandbox) -> None:
    url = box.url(8000)
    assert urlsplit(url).hostname == f"8000-{box.id.removeprefix('box_')}.localhost"
    assert urlsplit(url).port == urlsplit(server.url).port
    answer = fetch(url.replace("/?", "/a%20b?x=1&"), headers={"Cookie": "mine=3"})
    assert answer.status_code == 200
    said = answer.json()
    assert (said["path"], said["headers"]["cookie"]) == ("/a%20b?x=1", "mine=3")
    assert said["headers"]["host"] == urlsplit(url).netloc
    one, two, ours = answer.headers.get_list("set-cookie")
    assert (one, two, "HttpOnly" in ours) == ("one=1", "two=2", True)
    assert "x-request-id" not in answer.headers
    # The browser goes on with the cookie, which the program does not see.
    again = fetch(url.partition("?")[0] + "next", headers={"Cookie": f"mine=3; {ours.partition(';')[0]}"})
    assert (again.json()["path"], again.json()["headers"]["cookie"]) == ("/next", "mine=3")


@pytest.mark.parametrize(("scheme", "is_secure"), [("http", False), ("https", True), ("https, http", True)])
def test_the_cookie_of_a_link_stays_with_tls_if_a_proxy_has_it(box: Sandbox, scheme: str, *, is_secure: bool) -> None:
    answer = fetch(box.url(8000), headers={"X-Forwarded-Proto": scheme})
    assert ("Secure" in answer.headers.get_list("set-cookie")[-1]) is is_secure


def test_a_strange_host_name_reaches_the_program_as_it_is(box: Sandbox) -> None:
    url = box.url(8000)
    host = f"{(urlsplit(url).hostname or '').partition('.')[0]}.[a/b"
    answer = fetch(url.replace("/?", "/c?"), headers={"Host": host})
    assert (answer.status_code, answer.json()["path"], answer.json()["headers"]["host"]) == (200, "/c", host)


def test_a_body_arrives_whole(box: Sandbox) -> None:
    data = os.urandom(5_000_000)
    assert fetch(box.url(8000), "POST", content=data).json()["body"] == hashlib.sha256(data).hexdigest()


@pytest.mark.parametrize("offer", [{}, {"Upgrade": "h2c"}, {"Upgrade": "websocket"}])
def test_a_body_arrives_although_the_request_mentions_an_upgrade(box, offer):
    response = fetch(box.url(8000), "POST", content=b"data", headers={"Connection": "upgrade", **offer})
    assert response.json()["body"] == hashlib.sha256(b"data").hexdigest()


@pytest.mark.parametrize("offer", [{}, {"Upgrade": "h2c"}])
def test_a_request_without_a_usable_upgrade_is_an_ordinary_one(box, offer):
    response = fetch(box.url(8000), headers={"Connection": "upgrade", **offer})
    assert "upgrade" not in response.json()["headers"]


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
def test_the_bytes_of_a_header_arrive_unchanged(box, encoding):
    name = "Zoë".encode(encoding)
    assert fetch(box.url(8000), headers={"X-Name": name}).json()["headers"]["x-name"].encode("latin-1") == name


def test_a_chunked_body_arrives_whole(box):
    response = fetch(box.url(8000), "PUT", content=iter([b"a" * 200_000, b"b"]))
    assert response.json()["body"] == hashlib.sha256(b"a" * 200_000 + b"b").hexdigest()


def test_without_its_link_a_port_is_closed(server: Running, client: Client, box: Sandbox) -> None:
    url, other = box.url(8000), box.url(8001)
    proof = other.partition("?")[2]
    with Sandbox.create(client=client) as second:
        foreign = second.url(8000).partition("?")[2]
    bare = url.partition("?")[0]
    for wrong in (bare, f"{bare}?{proof}", f"{bare}?{foreign}", url[:-9] + "AAAAAAAA%3D", f"{bare}?blixard_link=%ff"):
        answer = fetch(wrong)
        assert (answer.status_code, "box.url(PORT)" in answer.text) == (401, True), wrong
    assert fetch(url, headers={"Cookie": "blixard_link=x"}).status_code == 200


def test_a_link_expires(box: Sandbox) -> None:
    url = box.url(8000, expires=0.2)
    while (answer := fetch(url)).status_code == 200:
        pass
    assert (answer.status_code, "expired" in answer.text) == (401, True)
    with pytest.raises(errors.InvalidRequest):
        box.url(8000, expires=-1)


@pytest.mark.parametrize("ending", ["revoked", "expired"])
def test_a_link_ends_with_the_token_that_made_it(server: Running, client: Client, box: Sandbox, ending: str) -> None:
    lifetime = 3.0 if ending == "expired" else None
    request = CreateTokenRequest(name="ada", scopes=(Scope.SUBMIT, Scope.READ), expires_in=lifetime)
    with Client(lambda: open_client(data_dir=server.socket.parent)) as owner:
        made = owner.create_token(request)
        with Client(lambda: open_client(server=server.url, token=made.secret)) as ada:
            url = Sandbox.connect(box.id, client=ada).url(8000, expires=3600)
        if ending == "revoked":
            assert fetch(url).status_code == 200
            owner.revoke_token(made.token.id)
        while (answer := fetch(url)).status_code == 200:
            assert ending == "expired"
    assert (answer.status_code, "token that created this link is no longer valid" in answer.text) == (401, True)


@pytest.mark.parametrize("port", [0, 65536])
def test_a_port_that_cannot_be_is_refused(box: Sandbox, port: int) -> None:
    with pytest.raises(errors.InvalidRequest, match="not a port"):
        box.url(port)


def test_where_no_program_listens_the_page_says_so(client: Client, box: Sandbox) -> None:
    closed = fetch(box.url(8001))
    assert (closed.status_code, "no program is listening on sandbox port 8001" in closed.text) == (404, True)
    assert fetch(box.url(8000).replace("/?", "/broken?")).status_code == 503
    with Sandbox.create("paused-page", client=client) as second:
        start_page(second)
        url = second.url(8000)
        assert fetch(url).status_code == 200
        second.pause()
        paused = fetch(url)
        assert (paused.status_code, "paused" in paused.text) == (404, True)
        assert second.info().state == "paused"
        second.kill()
        assert fetch(url).status_code == 409


def test_a_page_of_a_sandbox_may_not_use_the_server(server: Running, client: Client, box: Sandbox) -> None:
    url = box.url(8000)
    origin = url.partition("/?")[0]
    token = client.create_token(CreateTokenRequest(name="stolen", scopes=(Scope.ADMIN,))).secret
    try:
        for headers in ({"Origin": origin}, {"Origin": origin, "Authorization": f"Bearer {token}"}):
            for path in ("/api/v1/jobs", "/ui/"):
                answer = httpx.get(server.url + path, headers=headers, trust_env=False)
                assert answer.status_code == 403, (headers, path)
        # Under the name of the sandbox there is no API, also with a token.
        answer = fetch(f"{origin}/api/v1/jobs", headers={"Authorization": f"Bearer {token}"})
        assert answer.status_code == 401
        proof = url.partition("?")[2]
        said = fetch(f"{origin}/api/v1/jobs?{proof}")
        assert said.json()["path"] == "/api/v1/jobs"
    finally:
        client.revoke_token(client.tokens()[0].id)


def test_an_answer_comes_while_it_is_written(box: Sandbox) -> None:
    box.commands.run("mkfifo go", check=True)
    parts = urlsplit(box.url(8000).replace("/?", "/stream?"))
    here = parts._replace(netloc=f"127.0.0.1:{parts.port}").geturl()
    with httpx.stream("GET", here, headers={"Host": parts.netloc}, timeout=SECONDS, trust_env=False) as answer:
        pieces = answer.iter_raw()
        assert next(pieces) == b"first"
        box.commands.run("echo > go", check=True)
        assert b"".join(pieces) == b"second"


def knock(url: str, path: str) -> tuple[socket.socket, bytes]:
    """Ask for another protocol; return the connection and the beginning of the answer."""
    parts = urlsplit(url)
    line = socket.create_connection(("127.0.0.1", parts.port), SECONDS)
    head = (
        f"GET {path}?{parts.query} HTTP/1.1\r\nHost: {parts.netloc}\r\n"
        "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    )
    line.sendall(head.encode())
    said = b""
    while b"\r\n\r\n" not in said:
        said += line.recv(65536)
    return line, said


def read_to_end(line: socket.socket) -> bytes:
    return b"".join(iter(lambda: line.recv(65536), b""))


def test_a_websocket_passes_and_ends_with_its_client(box: Sandbox) -> None:
    line, said = knock(box.url(8000), "/ws")
    with line:
        assert said.startswith(b"HTTP/1.1 101 ")
        while not said.endswith(b"hello "):
            said += line.recv(65536)
        line.sendall(b"abc")
        assert line.recv(65536) == b"ABC"
        line.shutdown(socket.SHUT_WR)
        assert read_to_end(line) == b""


def test_what_follows_a_refused_upgrade_goes_nowhere(box: Sandbox) -> None:
    """A proxy may use the connection again, for the request of another client."""
    line, said = knock(box.url(8000), "/no")
    with line:
        assert said.startswith(b"HTTP/1.1 200 ")
        line.sendall(b"GET /secret HTTP/1.1\r\nHost: other\r\n\r\n")
        line.shutdown(socket.SHUT_WR)
        assert b"/secret" not in read_to_end(line)


def test_a_sandbox_has_a_limit_of_connections(box: Sandbox) -> None:
    url = box.url(8000)
    with contextlib.ExitStack() as open_ones:
        for _ in range(MAX_PORT_CONNECTIONS):
            open_ones.enter_context(knock(url, "/ws")[0])
        answer = fetch(url)
        assert (answer.status_code, "has reached its limit" in answer.text) == (413, True)
    while (answer := fetch(url)).status_code != 200:
        assert "has reached its limit" in answer.text


def test_an_id_that_no_host_name_can_have_is_told() -> None:
    with pytest.raises(errors.InvalidRequest, match="host name"):
        SandboxPort("box_My.Own", 8000).host("localhost")


# -- forwarded ports ---------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def forwarded(data_dir: Path, name: str, port: int, *options: str) -> Iterator[tuple[str, int]]:
    """Run ``blixard sandbox port``, and yield the address that it prints."""
    words = [PROGRAM, "sandbox", "port", name, str(port), "--json", *options]
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir)}
    process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, process.communicate()[1]
        said = msgspec.json.decode(line)
        yield said["host"], said["port"]
    finally:
        process.terminate()
        process.communicate(timeout=SECONDS)


GREETING = """
import socket
server = socket.create_server(("::1", 5000), family=socket.AF_INET6)
print("ready", flush=True)
while True:
    line, _ = server.accept()
    line.sendall(b"hello\\n")
    data = b"".join(iter(lambda: line.recv(65536), b""))
    line.sendall(b"%d bytes" % len(data))
    line.close()
"""


def start_greeting(box: Sandbox) -> None:
    assert "ready" in box.commands.run([sys.executable, "-c", GREETING], background=True).read(wait=SECONDS)


def talk(address: tuple[str, int]) -> bytes:
    with socket.create_connection(address, SECONDS) as line:
        assert line.recv(6) == b"hello\n"  # the program speaks first
        line.sendall(b"x" * 3_000_000)
        line.shutdown(socket.SHUT_WR)
        return read_to_end(line)


def test_any_tcp_goes_through_a_forwarded_port(data_dir: Path, client: Client) -> None:
    with Sandbox.create("greeter", client=client) as box:
        start_greeting(box)
        with forwarded(data_dir, "greeter", 5000) as address:
            assert [talk(address) for _ in range(2)] == [b"3000000 bytes"] * 2
        box.kill()


def test_without_a_server_a_port_is_forwarded_too(tmp_path: Path) -> None:
    with Client(lambda: open_client(data_dir=tmp_path)) as client, Sandbox.create("greeter", client=client) as box:
        start_greeting(box)
        with forwarded(tmp_path, "greeter", 5000) as address:
            assert talk(address) == b"3000000 bytes"
        start_page(box)
        # In the main thread, pytest's signal handler keeps calls from taking the path that they take in a program.
        with ThreadPoolExecutor() as threads:
            url = threads.submit(box.url, 8000).result()
        assert httpx.get(url + "here", trust_env=False).json()["path"] == "/here"
        box.kill()


def test_a_port_that_is_taken_is_told(data_dir: Path, box: Sandbox) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        words = [PROGRAM, "sandbox", "port", box.id, "8000", "--local", str(taken.getsockname()[1])]
        environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir)}
        done = subprocess.run(words, capture_output=True, text=True, check=False, env=environment)
    assert (done.returncode, "choose another port" in done.stderr) == (2, True), done
