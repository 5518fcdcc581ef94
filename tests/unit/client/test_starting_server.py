"""A server counts as starting from when its process runs until it listens."""

from __future__ import annotations

import subprocess
import sys

import pytest

from blixard.client.links.starting_server import find_starting_servers
from tests.integration.own_network import enter_new_network

SERVER = """
import socket
print("started", flush=True)
input()
listener = socket.create_server(("127.0.0.1", 0))
print("listens", flush=True)
input()
"""


def test_a_server_starts_until_it_listens() -> None:
    command = [sys.executable, "-c", SERVER, "/usr/bin/blixard", "serve"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdin is not None
        assert server.stdout is not None
        assert server.stdout.readline() == "started\n"
        assert server.pid in find_starting_servers()
        print(file=server.stdin, flush=True)
        assert server.stdout.readline() == "listens\n"
        assert server.pid not in find_starting_servers()
        print(file=server.stdin, flush=True)
    assert server.pid not in find_starting_servers()


@pytest.mark.sandboxed
def test_server_in_another_network_is_ignored():
    command = [sys.executable, "-c", SERVER, "/usr/bin/blixard", "serve"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, preexec_fn=enter_new_network, **pipes) as server:  # noqa: PLW1509 -- takes no lock
        assert server.stdout.readline() == "started\n"
        assert server.pid not in find_starting_servers()
        server.kill()
