"""A replay raises a step's error again, even if ``pickle`` alone would lose or change it."""

import asyncio
import http.server
import json
import socket
import sqlite3
import ssl
import subprocess
import tempfile
import threading
import urllib.request
from pathlib import Path

import aiohttp
import httpx
import pydantic
import pytest
import requests
from pydantic_core import PydanticCustomError

import blixard
from blixard.errors import StepChanged
from blixard.job import step_errors
from blixard.job.step_errors import dump_error, load_error
from blixard.sdk.installed.step_errors import load_plain_error
from blixard.testing import inline
from tests.conformance.services.workflows.jobs import app, bodies, calls, flow

job = blixard.current_job


class Declining(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = b"declined" * (300_000 if self.path == "/large" else 1)
        self.send_response(402)
        if self.path == "/chunked":
            self.send_header("Transfer-Encoding", "chunked")
            body = b"3\r\ndec\r\n5\r\nlined\r\n0\r\n\r\n"
        else:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def url():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Declining) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


class DeclinedError(ConnectionError):
    def __init__(self, *, response):
        super().__init__(5, "declined")
        self.response = response


class Unloadable:
    def __init__(self):
        self.status = 402

    def __setstate__(self, state):
        raise TypeError


class Order(pydantic.BaseModel):
    count: int
    sku: str

    @pydantic.field_validator("sku")
    @classmethod
    def check(cls, sku):
        raise PydanticCustomError("sku", "no {sku}", {"sku": sku}) if sku else ValueError("empty")


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True, params=["uploaded", "installed", "installed, stored by 0.4"])
def loader(request, monkeypatch):
    if request.param != "uploaded":
        monkeypatch.setattr(step_errors, "_loaders", [load_plain_error])
    if request.param.endswith("0.4"):
        monkeypatch.setattr(step_errors, "MAX_DESCRIBED_OBJECTS", 0)


def replay(body, **options):
    calls.clear()
    bodies["main"] = body
    with inline(app, replay=True):
        flow.options(**options).submit("main").result()


def throw(error):
    raise error


def refuse(get):
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        get(f"http://127.0.0.1:{deaf.getsockname()[1]}")


async def fetch(url):
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.get(url)


def get(url):
    return requests.get(url, timeout=60)


def read_body(error):
    with error:
        return error.code, error.filename, error.getheader("Date"), error.read()


def read_response(error):
    return error.response.status_code, error.response.text[-99:], error.request.url


def run(script, **options):
    subprocess.run(["sh", "-c", script], check=True, capture_output=True, **options)


FAILURES = {
    "urllib": (urllib.request.urlopen, read_body),
    "urllib chunked": (lambda url: urllib.request.urlopen(f"{url}/chunked"), read_body),
    "urllib refused": (lambda _: refuse(urllib.request.urlopen), lambda error: error.reason.errno),
    "requests": (lambda url: get(url).raise_for_status(), read_response),
    "requests large": (lambda url: get(f"{url}/large").raise_for_status(), read_response),
    "requests json": (lambda url: get(url).json(), lambda error: (error.doc, error.response)),
    "requests refused": (lambda _: refuse(get), lambda error: str(error.args[0].reason)),
    "httpx": (lambda url: httpx.get(url).raise_for_status(), read_response),
    "httpx refused": (lambda _: refuse(httpx.get), lambda error: (error.request.url, error.__cause__)),
    "aiohttp": (lambda url: asyncio.run(fetch(url)), lambda error: (error.status, error.headers["date"])),
    "aiohttp refused": (lambda _: refuse(lambda url: asyncio.run(fetch(url))), lambda error: (error.errno, error.port)),
    "pydantic": (lambda _: Order(count="x", sku=""), lambda error: error.errors()),
    "pydantic custom": (lambda _: Order.model_validate_json('{"sku": "a"}'), lambda error: error.errors()),
    "subprocess": (lambda _: run("seq 200000; exit 3"), lambda error: (error.returncode, error.stdout[-99:])),
    "subprocess timeout": (lambda _: run("exec sleep 60", timeout=0.01), vars),
    "sqlite": (lambda _: sqlite3.connect("missing/db"), vars),
    "ssl": (lambda _: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(__file__), vars),
    "file": (lambda _: Path("missing").read_text(), lambda error: error.filename),
    "attribute": (lambda url: url.missing, lambda error: error.name),
    "json": (lambda _: json.loads("{"), vars),
    "unicode": (lambda _: b"\xff".decode(), repr),
    "stop": (lambda _: throw(StopIteration(3)), lambda error: error.value),
    "group": (lambda _: throw(ExceptionGroup("all", [DeclinedError(response=1)])), lambda e: vars(e.exceptions[0])),
    "lock": (lambda _: throw(DeclinedError(response=[402, threading.Lock(), lambda: 1])), vars),
    "unloadable": (lambda _: throw(DeclinedError(response=Unloadable())), lambda error: error.response.status),
    "many values": (lambda _: throw(DeclinedError(response=list(range(70_000)))), repr),
    "blixard": (lambda _: throw(blixard.RetryAfter(5)), vars),
}


@pytest.mark.parametrize("name", FAILURES)
def test_errors_are_replayed(url, name):
    fail, inspect = FAILURES[name]
    seen = []

    def body():
        try:
            job().step("card", lambda: calls.append("card") or fail(url))
        except Exception as error:
            vars(error).pop("__notes__", None)
            seen.append((type(error), str(error), repr(inspect(error))))
        job().sleep(1)

    replay(body)
    assert (calls, seen[1]) == (["card"], seen[0])


@pytest.mark.parametrize("workflow", [True, False])
def test_local_classes_are_caught(workflow):
    def body():
        class LocalError(Exception):
            pass

        with pytest.raises(LocalError):
            job().step("card", lambda: calls.append("card") or throw(LocalError()))
        job().sleep(1)

    replay(body, workflow=workflow)
    assert calls == ["card"]


def test_unknown_class_keeps_its_bases():
    data = dump_error(type("FirstError", (KeyError,), {})("a"))
    assert isinstance(load_error(data.replace(b"FirstError", b"OtherError")), KeyError)


def test_storing_leaves_a_long_body_readable(url, capsys):
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(f"{url}/large")
    assert caught.value.read(2) == b"de"
    assert load_error(dump_error(caught.value)).read(6) == b"clined"
    assert caught.value.read() == (b"declined" * 300_000)[2:]
    assert "shortened" in capsys.readouterr().err


def test_resources_are_not_copied():
    with tempfile.NamedTemporaryFile() as file:
        with pytest.raises(StepChanged, match="inside the step"):
            load_error(dump_error(DeclinedError(response=file))).response.read()
        dump_error(DeclinedError(response=file))
        assert Path(file.name).exists()
