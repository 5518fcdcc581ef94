"""The puller against registries that misbehave. tests/counterparts/test_base_images.py has real ones."""

import asyncio
import contextlib
import hashlib
import inspect
import random
import tracemalloc
from dataclasses import dataclass, field

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from blixard.domain.network.host import parse_host
from blixard.domain.network.registry import parse_base
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.images.registry import pull
from tests.integration.own_network import own_network
from tests.oci_files import MANIFEST, add_blob, add_image, file, layer
from tests.ports import refusing_port
from tests.waiting import until

__all__ = ["own_network"]
MIB = 1 << 20


@dataclass
class Mock:
    """Serves the blobs of a layout. ``intercept`` may return another response."""

    host: str = ""
    intercept: object = None
    logins: list = field(default_factory=list)
    """The Authorization header of each request."""


class Rig:
    def __init__(self, directory, stack):
        self.directory, self.stack, self.pulls = directory, stack, 0
        self.image = add_image(directory, layer(file("a")))

    async def serve(self, intercept=None):
        mock = Mock(intercept=intercept)

        async def handle(request):
            mock.logins.append(request.headers.get("Authorization"))
            if mock.intercept and (response := mock.intercept(request)) is not None:
                return await response if inspect.isawaitable(response) else response
            digest = request.path.rpartition("/")[2].replace("latest", self.image["digest"])
            return web.FileResponse(self.directory / "blobs" / digest.replace(":", "/"))

        server = await self.stack.enter_async_context(RawTestServer(handle))
        mock.host = f"127.0.0.1:{server.port}"
        return mock

    async def pull(self, host, *allowed, version="", max_bytes=MIB, is_cached=False, login=("me", "password")):
        self.pulls += not is_cached
        return await pull(
            parse_base(f"{host}/app{version}"),
            self.directory / f"pull-{self.pulls}",
            login=login,
            hosts=[parse_host(each.host) for each in allowed],
            max_bytes=max_bytes,
            report=lambda _: None,
        )

    def set_layer(self, content, size):
        config = add_blob(self.directory, {"os": "linux", **self.image["platform"]}, "")
        layers = [{**add_blob(self.directory, content, ""), "size": size}]
        self.image = add_blob(self.directory, {"config": config, "layers": layers}, MANIFEST)


@pytest.fixture
async def rig(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Rig(tmp_path, stack)


def challenge(text):
    return web.Response(status=401, headers={"WWW-Authenticate": text})


def redirect_blobs(host):
    def intercept(request):
        if "Authorization" not in request.headers:
            return challenge("Basic")
        is_blob = "/blobs/" in request.path
        return web.Response(status=307, headers={"Location": f"http://{host}{request.path}"}) if is_blob else None

    return intercept


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost"])
async def test_a_redirect_to_a_private_address_must_be_allowed_and_gets_no_password(rig, name):
    storage = await rig.serve()
    registry = await rig.serve(redirect_blobs(storage.host.replace("127.0.0.1", name)))
    with pytest.raises(ImageBuildFailed, match=f"private address; allow it with --build-host {storage.host}"):
        await rig.pull(registry.host)
    assert storage.logins == []
    assert await rig.pull(registry.host, storage) == rig.image["digest"]
    assert storage.logins == [None, None]


async def test_the_target_of_a_redirect_cannot_ask_for_the_password(rig):
    storage = await rig.serve(lambda _: challenge(f'Bearer realm="http://{storage.host}/token"'))
    registry = await rig.serve(redirect_blobs(storage.host))
    with pytest.raises(ImageBuildFailed, match="HTTP 401"):
        await rig.pull(registry.host, storage)
    assert storage.logins == [None, None]  # the blob, and an anonymous token


async def test_a_private_token_service_must_be_allowed_and_expired_tokens_are_renewed(rig):
    tokens = await rig.serve(lambda _: web.json_response({"access_token": str(len(tokens.logins))}))
    used = {None}

    def accept_once(request):
        if (token := request.headers.get("Authorization")) in used:
            return challenge(f'Bearer realm="http://{tokens.host}/token",service="registry"')
        used.add(token)
        return None

    registry = await rig.serve(accept_once)
    with pytest.raises(ImageBuildFailed, match="private address"):
        await rig.pull(registry.host)
    assert tokens.logins == []
    await rig.pull(registry.host, tokens)
    assert used == {None, "Bearer 1", "Bearer 2", "Bearer 3"}


async def test_a_password_needs_https_beyond_loopback(rig):
    registry = await rig.serve(lambda _: challenge('Bearer realm="http://tokens.invalid/"'))
    with pytest.raises(ImageBuildFailed, match=r"refusing to send the password to tokens\.invalid without HTTPS"):
        await rig.pull(registry.host)


@pytest.mark.parametrize(
    ("response", "error", "message"),
    [
        ({"status": 429}, ImageUnavailable, "HTTP 429"),
        ({"status": 429, "headers": {"Retry-After": "3600"}}, ImageBuildFailed, "try again in 1 ?h.*REGISTRY_PASSWORD"),
        ({"status": 429, "headers": {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"}}, ImageBuildFailed, "try again"),
        ({"status": 403, "text": '{"errors": [{"message": "password expired"}]}'}, ImageBuildFailed, r"\* expired"),
        ({"status": 503}, ImageUnavailable, "HTTP 503"),
        ({"text": "<html>"}, ImageBuildFailed, "the manifest is invalid"),
        ({"text": " " * (5 * MIB)}, ImageBuildFailed, "more than 4 MiB"),
        ({"status": 307, "headers": {"Location": "/again"}}, ImageBuildFailed, "TooManyRedirects"),
        ({"status": 307, "headers": {"Location": "file:///missing"}}, ImageBuildFailed, "invalid response"),
        ({"status": 401, "headers": {"WWW-Authenticate": "Bearer nonsense"}}, ImageBuildFailed, "invalid response"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_bad_responses_are_final_unless_they_are_transient(rig, response, error, message):
    registry = await rig.serve(lambda _: web.Response(**response))
    with pytest.raises(error, match=message):
        await rig.pull(registry.host)


async def test_an_unreachable_registry_is_transient(rig):
    with refusing_port() as port, pytest.raises(ImageUnavailable, match=f"127.0.0.1:{port} is unreachable"):
        await rig.pull(f"127.0.0.1:{port}")


async def test_a_pinned_manifest_must_match_its_digest(rig):
    registry = await rig.serve(lambda _: web.json_response({}))
    with pytest.raises(ImageBuildFailed, match="does not match its digest"):
        await rig.pull(registry.host, version=f"@{rig.image['digest']}")


@pytest.mark.parametrize(
    ("size", "message"), [(10, "exceeds the size declared in its manifest"), (2 * MIB, "images.max_size")]
)
async def test_downloads_are_limited(rig, size, message):
    rig.set_layer(bytes(1000), size)
    with pytest.raises(ImageBuildFailed, match=message):
        await rig.pull((await rig.serve()).host)


async def test_signed_url_is_unchanged(rig):
    query = "key=a%2Fb%3D%7e&name=a+b"

    def sign(request):
        if request.query:
            return None if request.raw_path.endswith(query) else web.Response(status=403)
        return web.Response(status=307, headers={"Location": f"{request.path}?{query}"})

    assert await rig.pull((await rig.serve(sign)).host) == rig.image["digest"]


def require_token(tokens):
    headers = [("WWW-Authenticate", each) for each in ("Negotiate", f'Bearer realm="http://{tokens.host}/"')]
    return lambda request: (
        None if request.headers.get("Authorization") == "Bearer ok" else web.Response(status=401, headers=headers)
    )


async def test_redirect_target_gets_an_anonymous_token(rig):
    tokens = await rig.serve(lambda _: web.json_response({"token": "ok"}))
    mirror = await rig.serve(require_token(tokens))
    registry = await rig.serve(
        lambda r: web.Response(status=302, headers={"Location": f"http://{mirror.host}{r.path}"})
    )
    assert await rig.pull(registry.host, mirror, tokens) == rig.image["digest"]
    assert (tokens.logins, set(registry.logins)) == ([None], {None})


async def test_identity_token(rig):
    async def exchange(request):
        return web.json_response({"access_token": (await request.post())["refresh_token"]})

    tokens = await rig.serve(exchange)
    registry = await rig.serve(require_token(tokens))
    assert await rig.pull(registry.host, tokens, login=("<token>", "ok")) == rig.image["digest"]


@pytest.mark.parametrize("has_ranges", [True, False])
async def test_broken_download_resumes(rig, has_ranges):
    content, ranges = random.Random(1).randbytes(9000), []
    rig.set_layer(content, len(content))
    path = rig.directory / "pull-0/blobs/sha256" / hashlib.sha256(content).hexdigest()

    async def send_part(request):
        response = web.StreamResponse(headers={"Content-Length": "9000"})
        await response.prepare(request)
        await response.write(content[:8500])
        await asyncio.to_thread(until, path.exists)
        request.transport.close()
        return response

    def intercept(request):
        if not request.path.endswith(path.name):
            return None
        ranges.append(request.headers.get("Range"))
        if len(ranges) <= 2:
            return send_part(request) if len(ranges) == 1 else web.Response(status=503)
        return None if has_ranges else web.Response(body=content)

    registry = await rig.serve(intercept)
    with pytest.raises(ImageUnavailable):
        await rig.pull(registry.host, is_cached=True)
    await rig.pull(registry.host, is_cached=True)
    assert (ranges, path.read_bytes()) == ([None, "bytes=8500-", "bytes=8500-"], content)


async def test_proxy_does_not_open_private_addresses(rig, monkeypatch):
    proxy, storage = await rig.serve(), await rig.serve()
    registry = await rig.serve(lambda _: web.Response(status=307, headers={"Location": f"https://{storage.host}/"}))
    monkeypatch.setattr(
        "blixard.execution.backends.network.upstream_proxy.find_proxy", lambda *_: f"http://{proxy.host}"
    )
    with pytest.raises(ImageBuildFailed, match="private address"):
        await rig.pull(registry.host)
    assert proxy.logins == []


async def test_a_layer_is_not_held_in_memory(rig):
    rig.set_layer(bytes(64 * MIB), 64 * MIB)
    registry = await rig.serve()
    tracemalloc.start()
    try:
        await rig.pull(registry.host, max_bytes=64 * MIB)
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()
