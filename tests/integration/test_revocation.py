"""Open connections and running clients when their token is revoked."""

import os
import socket
import subprocess

import pytest

from blixard import Sandbox
from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.integration.terminal_rig import PROGRAM
from tests.ports import hold_ports
from tests.support import lasting
from tests.support.fleet import served_fleet
from tests.support.processes import started
from tests.support.sandboxes import start_page
from tests.waiting import PATIENCE


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with hold_ports() as port, pytest.MonkeyPatch.context() as patch:
        patch.setenv("BLIXARD_SERVER__E2B_PORT", str(port))
        with served_fleet(tmp_path_factory.mktemp("revoke"), lease=lasting.LEASE) as fleet:
            fleet.e2b_url = f"http://127.0.0.1:{port}"
            fleet.add_worker("one")
            yield fleet
            assert "Traceback" not in fleet.server.log
            assert "ASGI" not in fleet.server.log


def test_every_lasting_response_ends(fleet):
    lasting.check_revocation(fleet.client, fleet.url, fleet.e2b_url)


def create_token(fleet, name):
    return fleet.client.create_token(CreateTokenRequest(name=name, scopes=(Scope.READ, Scope.SUBMIT)))


def open_tunnel(address):
    host, _, port = address.strip().partition(":")
    tunnel = socket.create_connection((host, int(port)), PATIENCE)
    tunnel.sendall(b"GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\n")
    assert tunnel.recv(1000).endswith(b"hello ")
    return tunnel


def test_a_forwarded_port_follows_its_token_file(fleet, tmp_path):
    first, second = create_token(fleet, "first"), create_token(fleet, "second")
    file = tmp_path / "token"
    file.write_text(first.secret)
    box = Sandbox.create(client=fleet.client)
    start_page(box)
    command = [PROGRAM, "--server", fleet.url, "sandbox", "port", box.id, "8000", "--local", "0"]
    env = os.environ | {"BLIXARD_SERVER__TOKEN_FILE": str(file)}
    with started(command, env=env, stderr=subprocess.PIPE) as (process, address):
        open_tunnel(address).close()
        file.write_text(second.secret)
        fleet.client.revoke_token(first.token.id)
        with open_tunnel(address) as tunnel:
            fleet.client.revoke_token(second.token.id)
            assert tunnel.recv(1) == b""
        assert "forwarding to port" in process.stderr.readline()
        assert "the token is not valid: 'second' was revoked" in process.stderr.readline()
        file.write_text(create_token(fleet, "third").secret)
        open_tunnel(address).close()
