"""An object store that is slow, busy or refuses: a server of our own that answers as S3 does then."""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import re
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from unittest.mock import Mock

import obstore
import pytest
from obstore.store import MemoryStore, S3Store

from blixard.core.storage.files import object_blobs, object_checks, silence
from blixard.core.storage.files.object_blobs import ObjectBlobStore
from blixard.errors import BlobNotFound, ConfigError, StoreFull, StoreUnavailable
from blixard.infrastructure.stores import open_blob_store
from tests.waiting import PATIENCE, until_async

LARGE = bytes(object_blobs.LARGE_BYTES + 1)
SLOW_DOWN = "<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"
WRONG_REGION = (
    "<Error><Code>AuthorizationHeaderMalformed</Code>"
    "<Message>the region 'us-east-1' is wrong; expecting 'eu-west-1'</Message></Error>"
)


def answer(status: str, body: bytes = b"", *headers: str) -> bytes:
    return "\r\n".join([f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers, "", ""]).encode() + body


@asynccontextmanager
async def serving(plan: Callable[[str], bytes]) -> AsyncIterator[str]:
    """Answer each request, of which ``plan`` is given the head, and yield the URL. What is cut short stands still."""

    writers: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                if length := re.search(r"content-length: (\d+)", head):
                    await reader.readexactly(int(length[1]))
                writer.write(plan(head))
                await writer.drain()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in writers:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()


@pytest.fixture
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "x")
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    monkeypatch.setenv("AWS_REGION", "us-east-1")


@pytest.mark.integration
async def test_a_blob_is_read_to_its_end_however_often_a_request_runs_out_of_time(credentials: None) -> None:
    content = os.urandom(900_000)
    asked: list[int] = []

    def plan(head: str) -> bytes:
        first = int(match[1]) if (match := re.search(r"range: bytes=(\d+)-", head)) else 0
        asked.append(first)
        rest = content[first:]
        place = f"Content-Range: bytes {first}-{len(content) - 1}/{len(content)}"
        whole = answer(
            "206 Partial Content" if match else "200 OK",
            rest,
            place,
            "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT",
            'ETag: "x"',
        )
        return whole[: len(whole) - len(rest) + 300_000]

    async with serving(plan) as url:
        store = S3Store("blobs", endpoint=url, client_options={"allow_http": True, "timeout": "1s"})
        assert await ObjectBlobStore(store).get(hashlib.sha256(content).hexdigest()) == content
    assert len(asked) >= 3


async def test_a_busy_service_is_asked_again_until_it_has_time(
    credentials: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries = 0

    def plan(head: str) -> bytes:
        nonlocal tries
        if head.startswith("head "):  # a probe
            return answer("404 Not Found")
        tries += 1
        return answer("503 Slow Down", SLOW_DOWN.encode()) if tries < 7 else answer("200 OK", b"", 'ETag: "x"')

    async with serving(plan) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        await open_blob_store("s3://blobs/test").put(b"content")
    assert tries == 7


@pytest.mark.parametrize("refusal", [answer("301 Moved Permanently"), answer("400 Bad Request", WRONG_REGION.encode())])
async def test_a_wrong_region_is_refused_at_the_start(
    credentials: None, monkeypatch: pytest.MonkeyPatch, refusal: bytes
) -> None:
    async with serving(lambda _: refusal) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        store = open_blob_store("s3://blobs/test")
        assert isinstance(store, ObjectBlobStore)
        with pytest.raises(ConfigError, match=r"storage\.blob_url cannot be used: .*region") as caught:
            await store.check()
        assert "region" in str(caught.value.hint)


async def test_a_blob_that_is_wanted_again_is_young(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or it would be collected before the job that is about to name it is stored."""
    store = MemoryStore()
    kept = ObjectBlobStore(store)
    digest = await kept.put(b"content")
    first = await kept.ensure(digest)
    assert await kept.ensure(digest) == first, "it is young already"
    monkeypatch.setattr(object_blobs, "RENEW_SECONDS", 0.0)
    renewed = await kept.ensure(digest)
    assert (renewed.size, renewed.stored_at > first.stored_at) == (7, True)
    assert (await kept.stat(digest)).stored_at == renewed.stored_at
    assert [name async for name in kept.list_digests()] == [digest]
    await kept.delete(digest)
    assert store.list().collect() == []
    with pytest.raises(BlobNotFound):
        await kept.ensure(digest)


async def test_a_full_directory_for_temporary_files_is_told_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        yield b"a piece"

    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: io.FileIO("/dev/full", "w"))
    with pytest.raises(StoreFull, match=f"{tempfile.gettempdir()} could not be written"):
        await ObjectBlobStore(MemoryStore()).put(pieces())


async def test_a_service_that_deletes_only_what_is_there_has_deleted_the_rest(credentials: None) -> None:
    digest = hashlib.sha256(b"").hexdigest()
    deleted: list[str] = []

    def plan(head: str) -> bytes:
        deleted.append(head.splitlines()[0])
        key = f"renewed/{digest}" if len(deleted) > 1 else f"{digest[:2]}/{digest}"
        error = f"<Error><Key>{key}</Key><Code>NoSuchKey</Code><Message>Key not found</Message></Error>"
        return answer("200 OK", f"<DeleteResult>{error}</DeleteResult>".encode())

    async with serving(plan) as url:
        store = ObjectBlobStore(S3Store("blobs", endpoint=url))
        await store.delete(digest)
    assert deleted == ["post /blobs?delete http/1.1"] * 2


async def test_missing_certificates_are_named(credentials, monkeypatch, tmp_path):
    (tmp_path / "empty.pem").touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "empty.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    async with serving(lambda _: b"") as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        with pytest.raises(ConfigError) as refused:
            open_blob_store("s3://blobs/test")
    assert "ca-certificates" in refused.value.hint


@asynccontextmanager
async def closing(store):
    try:
        yield store
    finally:
        await store.close()


@pytest.fixture
def fast_probes(monkeypatch):
    monkeypatch.setattr(silence, "PROBE_SECONDS", 0.02)
    monkeypatch.setattr(silence, "RECENT_SECONDS", 0.0)


async def test_a_silent_store_fails_requests_until_it_responds(credentials, fast_probes, monkeypatch):
    is_silent = True
    async with serving(lambda _: b"" if is_silent else answer("404 Not Found")) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        async with closing(open_blob_store("s3://blobs/test")) as store:
            for request in (store.put(b"small"), store.put(LARGE), store.stat("0" * 64), store.get("0" * 64)):
                with pytest.raises(StoreUnavailable, match=r"object store is unreachable.*no response for"):
                    await request
            assert "no response for" in (await store.find_outage()).message
            is_silent = False

            async def has_recovered():
                return await store.find_outage() is None

            await until_async(has_recovered)


async def test_a_slow_request_continues_while_probes_get_responses(fast_probes):
    probes = 0
    finished = asyncio.get_running_loop().create_future()

    async def probe():
        nonlocal probes
        probes += 1
        if probes == 10:
            finished.set_result("done")
        return True

    async with closing(silence.SilenceDetector(probe)) as detector:
        assert await detector.watch(finished, 3) == "done"


async def test_a_large_blob_is_sent_once(monkeypatch):
    put = Mock(wraps=obstore.put_async)
    monkeypatch.setattr(obstore, "put_async", put)
    store = ObjectBlobStore(MemoryStore())
    await asyncio.gather(store.put(LARGE), store.put(LARGE))
    assert await store.get(await store.put(LARGE)) == LARGE
    assert put.call_count == 1


def test_large_uploads_get_a_long_timeout_and_the_options_of_the_environment(credentials, monkeypatch):
    monkeypatch.setenv("AWS_USER_AGENT", "shop")
    options = open_blob_store("s3://blobs/test")._for_large.client_options
    assert (options["timeout"], options["allow_http"], options["user_agent"]) == ("30m", "true", "shop")


async def test_a_small_blob_is_not_rewritten_within_seconds(monkeypatch):
    put = Mock(wraps=obstore.put_async)
    monkeypatch.setattr(obstore, "put_async", put)
    monkeypatch.setattr(object_blobs, "REWRITE_SECONDS", 3600.0)
    store = ObjectBlobStore(MemoryStore())
    await asyncio.gather(store.put(b"small"), store.put(b"small"))
    await store.delete(await store.put(b"small"))
    assert put.call_count == 1
    assert await store.get(await store.put(b"small")) == b"small"
    monkeypatch.setattr(object_blobs, "REWRITE_SECONDS", 0.0)
    for content in (b"small", b"other"):
        await store.put(content)
    assert (put.call_count, len(store._written)) == (4, 1)


@pytest.mark.parametrize(
    ("request_start", "status", "operation", "advice"),
    [
        ("head /blobs/test/blixard ", "403 Forbidden", "read objects", "s3:GetObject"),
        ("head /blobs/test/blixard-", "403 Forbidden", "report that an object is missing", "s3:ListBucket"),
        ("get ", "403 Forbidden", "list objects", "s3:ListBucket"),
        (("post ", "delete "), "403 Forbidden", "delete objects", "s3:DeleteObject"),
        (("post ", "delete "), "501 Not Implemented", "delete objects", "AWS_DISABLE_BULK_DELETE"),
    ],
)
async def test_a_refusal_is_named_until_it_ends(credentials, monkeypatch, request_start, status, operation, advice):
    def plan(head):
        if head.startswith("put "):
            return answer("200 OK", b"", 'ETag: "x"')
        return answer(status if head.startswith(request_start) else "404 Not Found")

    monkeypatch.setattr(object_checks, "CHECK_SECONDS", PATIENCE)
    async with serving(plan) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        store = open_blob_store("s3://blobs/test")
        await store.check()
        refusal = await store.find_refusal()
        assert refusal.message == f"the object store refuses to {operation}"
        assert advice in refusal.hint
        status = "404 Not Found"
        monkeypatch.setattr(object_blobs, "RECHECK_SECONDS", 0.0)
        assert await store.find_refusal() is None
