"""Whose connection it is, as the kernel says in two ways."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from blixard.errors import Unauthenticated
from blixard.local_peers import PeerKind
from blixard.server.api.auth import caller
from blixard.server.api.auth.caller import Caller, SocketAddress, query_sock_diag, search_proc_net

USER = 12345 if os.geteuid() == 0 else os.geteuid()


@contextmanager
def connection(
    family: int, listening: str, called: str
) -> Iterator[tuple[SocketAddress, SocketAddress, socket.socket]]:
    """Yield both ends as the server sees them, and the caller's socket, which belongs to ``USER``."""
    with (
        socket.socket(socket.AF_INET6 if ":" in listening else socket.AF_INET) as server,
        socket.socket(family) as client,
    ):
        server.bind((listening, 0))
        server.listen()
        os.fchown(client.fileno(), USER, -1)
        client.connect((called, server.getsockname()[1]))
        accepted, _ = server.accept()
        with accepted:
            yield accepted.getpeername()[:2], accepted.getsockname()[:2], client


@pytest.mark.parametrize(
    ("family", "listening", "called"),
    [
        (socket.AF_INET, "127.0.0.1", "127.0.0.1"),
        (socket.AF_INET6, "::1", "::1"),
        (socket.AF_INET6, "127.0.0.1", "::ffff:127.0.0.1"),
        (socket.AF_INET, "::ffff:127.0.0.1", "127.0.0.1"),
    ],
)
@pytest.mark.parametrize("is_silent", [False, True])
async def test_the_user_at_the_other_end_is_found(
    family: int, listening: str, called: str, is_silent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> int:
        raise PermissionError

    if is_silent:
        monkeypatch.setattr(caller, "query_sock_diag", refuse)
    with connection(family, listening, called) as (client, server, _):
        assert await Caller(client, server).find_user() == USER


async def test_whoever_has_hung_up_is_nobody() -> None:
    """The kernel says 0 for the user of such a socket, which is root."""
    with connection(socket.AF_INET, "127.0.0.1", "127.0.0.1") as (client, server, end):
        end.close()
        assert query_sock_diag(client, server) is None
        assert search_proc_net(client, server) is None
        assert await Caller(client, server).find_user() is None


async def test_without_the_kernel_s_word_nothing_is_guessed(monkeypatch: pytest.MonkeyPatch) -> None:
    with connection(socket.AF_INET, "127.0.0.1", "127.0.0.1") as (client, server, _):
        monkeypatch.setattr(caller, "_TABLES", ("/nowhere",))
        assert search_proc_net(client, server) is None
        monkeypatch.setattr(caller, "NOBODY", USER)
        monkeypatch.setattr(caller, "has_host_uid_map", lambda: False)
        assert await Caller(client, server).find_user() is None
    assert await Caller().find_user() is None


@pytest.mark.parametrize(
    ("user", "peer", "on_socket", "reason"),
    [
        (None, PeerKind.HOST, False, "local user who sent the request cannot be identified"),
        (0, PeerKind.UNKNOWN, False, "requires a token: "),
        (0, PeerKind.UNKNOWN, True, "requires a token: "),
    ],
)
async def test_an_unidentified_caller_needs_a_token(api, user, peer, on_socket, reason):
    sender = Mock(find_user=AsyncMock(return_value=user), find_peer=AsyncMock(return_value=peer))
    with pytest.raises(Unauthenticated, match=reason):
        await api.context.authenticator.identify({"headers": [(b"host", b"127.0.0.1")]}, sender, trusted=on_socket)


async def test_a_socket_that_the_kernel_has_named_is_not_searched_in_proc(monkeypatch):
    monkeypatch.setattr(caller, "query_sock_diag", Mock(return_value=caller.ClientSocket(12345, 1)))
    monkeypatch.setattr(caller, "search_proc_net", Mock(return_value=None))
    assert await Caller(("127.0.0.1", 1), ("127.0.0.1", 2)).find_user() == 12345


async def test_a_caller_without_a_socket_is_unknown():
    assert await Caller().find_peer() is PeerKind.UNKNOWN
