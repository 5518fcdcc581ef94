"""A server's port grants nothing, and its own user gets in by the Unix socket or a sign-in link."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import signal

import httpx
import pytest

from blixard import open_client
from blixard.client.blocking import Client
from blixard.client.links.http_link import ServerAddress, _create_transport
from blixard.client.links.link import ClientMode
from blixard.errors import Unauthenticated
from blixard.protocol.transport.connections import HttpRequest
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.terminal import finish, serve, terminal
from tests.unit.server.api.harness import SPEC
from tests.waiting import PATIENCE

__all__ = ["terminal"]


def open_link(link):
    return httpx.get(link, follow_redirects=True, trust_env=False).status_code


def test_a_forwarder_lends_nobody_its_identity(tmp_path):
    with running(tmp_path) as server, own_user.forwarded(("127.0.0.1", httpx.URL(server.url).port)) as url:
        for method, path in (("GET", "/api/v1/tokens"), ("GET", "/ui/"), ("GET", "/metrics"), ("POST", "/mcp")):
            assert httpx.request(method, url + path, trust_env=False).status_code == 401, path


def test_a_client_does_not_mistake_a_local_server_for_a_tunnelled_one_with_the_same_path(tmp_path):
    with running(tmp_path / "far") as far, running(tmp_path / "near") as near:
        far.socket.unlink()
        far.socket.symlink_to(near.socket)
        with Client(lambda: open_client(server=far.url)) as client, pytest.raises(Unauthenticated):
            client.jobs()


@pytest.mark.parametrize("mode", ClientMode)
async def test_a_client_switches_although_its_first_request_is_large(tmp_path, mode):
    with running(tmp_path) as server:
        transport = _create_transport(ServerAddress(url=server.url, mode=mode))
        body = json.dumps({"spec": SPEC, "jobs": [{}]}).encode() + b" " * 4_000_000
        request = HttpRequest(
            method="POST",
            url=f"{server.url}/api/v1/jobs",
            headers={"Content-Type": "application/json"},
            body=body,
            connect_seconds=PATIENCE,
            read_seconds=PATIENCE,
        )
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(transport.close)
            response = await transport.send(request)
            await response.close()
        assert response.status == 201


def test_serve_prints_a_link_on_a_terminal(terminal):
    screen, device = pty.openpty()
    with os.fdopen(screen) as lines, os.fdopen(device):
        terminal.start("serve", "--port", "0", "--no-worker", err=device)
        link = next(found[0] for line in lines if (found := re.search(r"http://\S+code=\S+", line)))
        assert [open_link(link), open_link(link)] == [200, 401]


def test_a_log_has_no_link_but_names_the_command(terminal):
    assert "no server is running" in terminal.run("dashboard").err
    process, url = serve(terminal, "--no-worker")
    for options in ((), ("--server", url)):
        assert open_link(terminal.run(*options, "dashboard").out.strip()) == 200
    process.send_signal(signal.SIGTERM)
    log = finish(process).err
    assert "code=" not in log
    assert re.search(r"blixard --data-dir \S+ dashboard", log)
