"""A TLS connection that times out just as it is established is no error of the process."""

import asyncio
import contextlib
import logging
import socket
import ssl

import uvloop

from blixard.telemetry import configure_logging
from tests.support.certificates import make_certificate


def test_abandoned_handshake_is_not_logged(tmp_path, caplog, monkeypatch):
    files = tmp_path / "tls.crt", tmp_path / "tls.key"
    make_certificate(*files)
    trust = ssl.create_default_context(cafile=files[0])
    identity = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    identity.load_cert_chain(*files)
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)  # It would remove the handler of caplog.
    configure_logging("warning", "text")

    async def cancel_connecting(iterations):
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        with ours, identity.wrap_socket(theirs, server_side=True, do_handshake_on_connect=False) as server:
            connecting = asyncio.create_task(asyncio.open_connection(sock=ours, ssl=trust, server_hostname="127.0.0.1"))
            for _ in range(iterations):
                await asyncio.sleep(0)
                with contextlib.suppress(ssl.SSLWantReadError):
                    server.do_handshake()
            connecting.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                _, writer = await connecting
                writer.transport.abort()

    async def main():
        for iterations in range(1, 6):
            await cancel_connecting(iterations)
        asyncio.get_running_loop().call_exception_handler({"message": "another error", "exception": RuntimeError()})

    uvloop.run(main())
    assert caplog.messages == ["another error"]
