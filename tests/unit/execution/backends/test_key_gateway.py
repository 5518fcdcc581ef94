"""HTTP through the key gateway, against a TLS host in this process."""

import asyncio
import gzip
import socket
import ssl

import aiohttp
import pytest
from aiohttp import web

from blixard.domain.lease import GrantedKey
from blixard.domain.network.host import parse_host
from blixard.domain.secret import KeyTarget
from blixard.execution.backends.network.key_gateway import MAX_HEADER_BYTES, MAX_WEBSOCKET_MESSAGE_BYTES
from blixard.execution.backends.sandbox.host_forwarder import HostForwarder
from tests.support.certificates import make_certificate

SECRET = "sk-never-to-be-seen"


class Rig:
    """A host that records its requests and answers with ``handler``, and a job's connection to the gateway."""

    def __init__(self):
        self.requests, self.notes = [], []

    async def handler(self, request):
        return web.Response(body=await request.read())

    async def serve(self, request):
        self.requests.append(request)
        return await self.handler(request)


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    directory = tmp_path_factory.mktemp("host")
    make_certificate(directory / "own.pem", directory / "key.pem")
    return directory / "own.pem", directory / "key.pem"


@pytest.fixture
async def rig(certificate, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate[0]))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*certificate)
    rig = Rig()
    limits = {"max_field_size": 2 * MAX_HEADER_BYTES, "max_line_size": 2 * MAX_HEADER_BYTES}
    # A low-level server sends no "100 Continue".
    host = web.Server(rig.serve, auto_decompress=False, handler_cancellation=True, **limits)
    rig.listening = await asyncio.get_running_loop().create_server(host, "127.0.0.1", 0, ssl=tls)
    rig.host = f"127.0.0.1:{rig.listening.sockets[0].getsockname()[1]}"
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
    rig.port = listeners[0].getsockname()[1]
    keys = {"service": GrantedKey(use=KeyTarget(host=rig.host, header="X-Key: {}"), secret=SECRET)}
    hosts = [parse_host("service.key"), parse_host(rig.host)]
    rig.forwarder = HostForwarder(hosts, listeners, rig.notes.append, keys=keys)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{rig.port}", **limits) as rig.job:
        yield rig
    await rig.forwarder.close()
    rig.listening.close()
    await host.shutdown(1)


async def test_a_compressed_body_arrives_unchanged(rig):
    body = gzip.compress(b"0032want 0123456789\n" * 200)
    async with rig.job.post("/git-upload-pack", data=body, headers={"Content-Encoding": "gzip"}) as response:
        assert await response.read() == body
    assert rig.requests[0].headers["Content-Encoding"] == "gzip"


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("TRACE", "/", {}),
        ("POST", "/", {"X-HTTP-Method-Override": "trace"}),
        ("POST", "/", {"X-HTTP-Method": "TRACK"}),
        ("POST", "/?_method=TRACE", {}),
    ],
)
async def test_methods_that_echo_the_key_are_rejected(rig, method, path, headers):
    async with rig.job.request(method, path, headers=headers) as response:
        assert (response.status, rig.requests) == (405, [])
        assert "would reveal the key" in await response.text()


async def test_an_upload_does_not_depend_on_the_hosts_100_continue(rig):
    async with rig.job.put("/", data=b"x" * 500_000, expect100=True) as response:
        assert len(await response.read()) == 500_000


async def test_an_unreachable_host_gives_502_after_100_continue_and_mentions_an_unused_proxy(rig, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    rig.listening.close()
    async with rig.job.put("/", data=b"x", expect100=True) as response:
        assert response.status == 502
        assert "do not use HTTPS_PROXY" in await response.text()


async def test_an_offer_of_http2_is_ignored(rig):
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
    async with rig.job.post("/", data=b"body", headers=offer) as response:
        assert await response.read() == b"body"
    assert not set(offer) & set(rig.requests[0].headers)


@pytest.mark.parametrize("size", [0, 900_000])
async def test_a_call_to_a_silent_host_ends_with_the_job(rig, size):
    called, ended = asyncio.Event(), asyncio.Event()

    async def stay_silent(request):
        called.set()
        try:
            await request.read()
            await asyncio.Event().wait()
        finally:
            ended.set()

    rig.handler = stay_silent
    call = asyncio.ensure_future(rig.job.post("/", data=b"x" * size))
    await called.wait()
    await rig.forwarder.close()
    await ended.wait()
    with pytest.raises(aiohttp.ClientError):
        await call


@pytest.mark.parametrize(
    ("header", "sent", "received"),
    [
        ("Location", "https://HOST/new?a=1", "http://service.key/new?a=1"),
        ("Location", "//HOST", "http://service.key"),
        ("Location", "https://HOST0/new", "https://HOST0/new"),
        ("Location", "https://other.example/?next=https://HOST/", "https://other.example/?next=https://HOST/"),
        ("Link", "<https://HOST/2>, <https://HOST/9>", "<http://service.key/2>, <http://service.key/9>"),
    ],
)
async def test_redirects_and_links_to_the_host_lead_to_the_gateway(rig, header, sent, received):
    async def redirect(request):
        return web.Response(status=302, headers={header: sent.replace("HOST", rig.host)})

    rig.handler = redirect
    async with rig.job.get("/", allow_redirects=False) as response:
        assert response.headers[header] == received.replace("HOST", rig.host)


@pytest.mark.parametrize(("size", "status"), [(MAX_HEADER_BYTES // 2, 200), (MAX_HEADER_BYTES + 1, 502)])
async def test_long_headers_pass_up_to_a_limit(rig, size, status):
    async def respond(request):
        return web.Response(headers={"X-Long": "a" * size})

    rig.handler = respond
    async with rig.job.get("/", headers={"X-Long": "a" * 20_000}) as response:
        assert response.status == status


async def echo_messages(request):
    socket = web.WebSocketResponse(protocols=["realtime"], max_msg_size=0)
    await socket.prepare(request)
    async for message in socket:
        if message.data == "bye":
            await socket.close(code=4001, message=b"done")
        else:
            await socket.send_str(repr(message.data))
    return socket


async def test_a_websocket_is_relayed_with_the_key(rig):
    rig.handler = echo_messages
    async with rig.job.ws_connect("/v1/realtime?model=a", protocols=["other", "realtime"]) as socket:
        assert socket.protocol == "realtime"
        await socket.send_str("text")
        await socket.send_bytes(b"bytes")
        await socket.send_str("bye")
        assert [await socket.receive_str(), await socket.receive_str()] == ["'text'", "b'bytes'"]
        closing = await socket.receive()
        assert (closing.data, closing.extra) == (4001, "done")
    assert (rig.requests[0].path_qs, rig.requests[0].headers["X-Key"]) == ("/v1/realtime?model=a", SECRET)


async def test_a_websocket_message_has_a_limit(rig):
    rig.handler = echo_messages
    async with rig.job.ws_connect("/", max_msg_size=0) as socket:
        await socket.send_bytes(bytes(MAX_WEBSOCKET_MESSAGE_BYTES // 4))  # Its repr is four times as long.
        assert (await socket.receive()).data == aiohttp.WSCloseCode.MESSAGE_TOO_BIG


async def test_a_redirected_websocket_handshake_is_returned_and_not_followed(rig):
    async def redirect(request):
        return web.Response(status=307, headers={"Location": "/elsewhere"}, text="moved")

    rig.handler = redirect
    handshake = {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "A" * 22 + "==",
    }
    async with rig.job.get("/", headers=handshake, allow_redirects=False) as response:
        assert (response.status, await response.text()) == (307, "moved")
    assert [request.headers["Upgrade"] for request in rig.requests] == ["websocket"]


def test_repr_hides_the_secret():
    key = GrantedKey(use=KeyTarget(host="api.test:443", header="X-Key: {}"), secret=SECRET)
    assert SECRET not in repr(key)
