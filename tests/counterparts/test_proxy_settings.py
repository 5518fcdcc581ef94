"""The settings of proxies in the docs, copied into each of them, with TLS."""

from __future__ import annotations

import re
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from blixard import Client, Sandbox, open_client
from tests.integration.serve_rig import Running, running
from tests.ports import hold_ports
from tests.release import cells
from tests.support import own_user
from tests.support.certificates import make_certificate
from tests.support.processes import answers
from tests.support.sandboxes import start_page
from tests.waiting import until

GUIDE = (Path(__file__).parents[2] / "docs/how-to/proxies.md").read_text()
SECONDS = 30.0
KEY = "dGhlIHNhbXBsZSBub25jZQ=="
"""That of the example in RFC 6455, which the program in the sandbox accepts."""
MODULES = "mpm_event authz_core headers proxy proxy_http rewrite socache_shmcb ssl"
"""What Debian's apache2 has from the start, and what the docs add."""


def copy_block(after: str) -> str:
    return (
        GUIDE.partition("## Configure the proxy")[2].partition(after)[2].partition("```text\n")[2].partition("```")[0]
    )


def write_nginx(port: int, place: Path) -> list[str]:
    paths = "".join(
        f"{name}_temp_path {place}/{name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (place / "conf").write_text(
        f"daemon off; user root; pid {place}/pid; error_log {place}/errors; events {{ }} http "
        f"{{ access_log off; {paths}"
        f"server {{ listen 127.0.0.1:{port} ssl; ssl_certificate {place}/pem; ssl_certificate_key {place}/pem;\n"
        f"{copy_block('For nginx')} }} }}"
    )
    return ["nginx", "-p", str(place), "-c", str(place / "conf")]


def write_caddy(port: int, place: Path) -> list[str]:
    block = copy_block("\nCaddy:").replace(
        "example.org {", f":{port} {{\n    bind 127.0.0.1\n    tls {place}/pem {place}/pem"
    )
    (place / "conf").write_text(
        f"{{\n    admin off\n    auto_https disable_redirects\n    storage file_system {place}\n}}\n{block}"
    )
    return ["caddy", "run", "--adapter", "caddyfile", "--config", str(place / "conf")]


def write_haproxy(port: int, place: Path) -> list[str]:
    block = copy_block("\nHAProxy").replace(
        "bind :443 ssl crt /etc/haproxy/example.org.pem", f"bind 127.0.0.1:{port} ssl crt {place}/pem"
    )
    (place / "conf").write_text(
        f"defaults\n    mode http\n    timeout connect 5s\n    timeout client 50s\n    timeout server 50s\n{block}"
    )
    return ["haproxy", "-db", "-f", str(place / "conf")]


def write_apache(port: int, place: Path) -> list[str]:
    loads = "".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n" for name in MODULES.split())
    (place / "conf").write_text(
        f"{loads}ServerName localhost\nServerRoot {place}\nPidFile {place}/pid\nErrorLog "
        f"{place}/errors\nListen 127.0.0.1:{port}\n"
        f"<VirtualHost *:{port}>\nSSLEngine on\nSSLCertificateFile "
        f"{place}/pem\n{copy_block('Apache 2.4.47')}</VirtualHost>\n"
    )
    return ["apache2", "-D", "FOREGROUND", "-f", str(place / "conf")]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with running(tmp_path_factory.mktemp("server")) as started:
        yield started


@pytest.fixture(scope="module")
def token(server: Running) -> str:
    made = own_user.request("POST", f"{server.url}/api/v1/tokens", json={"name": "admin", "scopes": ["admin"]})
    return str(made.json()["secret"])


@pytest.fixture(scope="module")
def page(server: Running, token: str) -> Iterator[str]:
    """The link to a program in a sandbox."""
    with Client(lambda: open_client(server=server.url, token=token)) as client, Sandbox.create(client=client) as box:
        start_page(box)
        yield box.url(8000)


@pytest.fixture(
    params=cells([write_nginx, write_caddy, write_haproxy, write_apache], ci=[write_nginx]),
    ids=lambda write: write.__name__[6:],
)
def proxy(request: pytest.FixtureRequest, server: Running, tmp_path: Path) -> Iterator[str]:
    make_certificate(tmp_path / "certificate", tmp_path / "key")
    (tmp_path / "pem").write_text((tmp_path / "certificate").read_text() + (tmp_path / "key").read_text())
    with hold_ports() as port:
        program, *words = request.param(port, tmp_path)
        conf = tmp_path / "conf"
        text, count = re.subn(r"127\.0\.0\.1:3020", server.url.removeprefix("http://"), conf.read_text())
        assert count == 1, "the docs name the server once"
        conf.write_text(text)
        found = shutil.which(program, path="/usr/sbin:/usr/bin:/sbin")
        assert found, f"{program} is missing: run make setup-host"
        with (
            (tmp_path / "said").open("wb") as said,
            subprocess.Popen([found, *words], stdout=said, stderr=said) as process,
        ):
            try:
                wait_for(port, process, tmp_path / "said")
                yield f"https://127.0.0.1:{port}"
            finally:
                process.terminate()


def wait_for(port: int, process: subprocess.Popen[bytes], said: Path) -> None:
    until(lambda: process.poll() is not None or answers(port), f"port {port} is open")
    assert process.poll() is None, said.read_text()


def test_the_settings_of_the_docs_work_when_copied(proxy: str, token: str, page: str) -> None:
    with httpx.Client(base_url=proxy, verify=False, timeout=SECONDS) as browser:
        login = browser.post("/ui/login", data={"token": token}, headers={"Origin": proxy})
        assert (login.status_code, "Secure" in login.headers["Set-Cookie"]) == (303, True), login.text

        bearer = {"Authorization": f"Bearer {token}"}
        unknown = browser.post("/api/v1/queues/eu%2Freports/pause", headers=bearer)
        assert "queue 'eu/reports'" in unknown.json()["detail"], unknown.text

        link = httpx.URL(page)
        opened = browser.get(f"/?{link.query.decode()}", headers={"Host": link.netloc.decode()})
        assert (opened.status_code, "Secure" in opened.headers.get_list("set-cookie")[-1]) == (200, True), opened.text

    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection(("127.0.0.1", httpx.URL(proxy).port), SECONDS) as plain,
        context.wrap_socket(plain) as line,
    ):
        wanted = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": KEY,
        }
        headers = "".join(f"{name}: {value}\r\n" for name, value in ({"Host": link.netloc.decode()} | wanted).items())
        line.sendall(f"GET /ws?{link.query.decode()} HTTP/1.1\r\n{headers}\r\n".encode())
        said = b""
        while not said.endswith(b"hello "):
            more = line.recv(65536)
            assert more, said
            said += more
        assert said.startswith(b"HTTP/1.1 101 ")
        line.sendall(b"abc")
        assert line.recv(65536) == b"ABC"
