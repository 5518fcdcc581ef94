"""A server's E2B port, and a minimal client for it."""

from __future__ import annotations

import base64
import json
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from blixard import Client, open_client
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.server.e2b.frames import STREAM_TYPE, encode_frame
from tests.integration.serve_rig import running
from tests.integration.terminal_rig import PROGRAM
from tests.ports import hold_ports

HTTP_SECONDS = 100.0


def token_to_key(secret):
    """Encode an ordinary token as a key, as release 0.3 did."""
    return "e2b_" + base64.urlsafe_b64decode(secret.removeprefix("blx_") + "=").hex()


class E2bPort:
    """Requests as E2B's clients send them."""

    def __init__(self, url: str, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.http = httpx.Client(base_url=url, timeout=HTTP_SECONDS, trust_env=False)

    def client(self) -> Client:
        return Client(lambda: open_client(data_dir=self.data_dir))

    def key(self, *scopes: Scope) -> dict[str, str]:
        with self.client() as client:
            request = CreateTokenRequest(name="agents", scopes=scopes or (Scope.READ, Scope.SUBMIT), e2b=True)
            return {"X-API-KEY": client.create_token(request).secret}

    def key_of_other(self) -> dict[str, str]:
        """Return a key of another namespace."""
        with self.client() as client:
            client.add_namespace("other")
        words = [PROGRAM, "--data-dir", self.data_dir, "--namespace", "other", "token", "create", "agents", "--e2b"]
        return {"X-API-KEY": subprocess.check_output(words, text=True).strip()}

    def create(self, key: dict[str, str], **fields: object) -> dict[str, str]:
        """Create a sandbox and return the headers for calls into it."""
        answer = self.http.post("/v2/sandboxes", headers=key, json={"templateID": "base", "timeout": 60, **fields})
        assert answer.status_code == 201, answer.text
        made = answer.json()
        return {
            "E2b-Sandbox-Id": made["sandboxID"],
            "X-Access-Token": made["envdAccessToken"],
            "E2B-Traffic-Access-Token": made["trafficAccessToken"],
        }

    def run(self, box: dict[str, str], script: str) -> list[dict[str, object]]:
        """Run a command and return the messages of its stream."""
        body = encode_frame({"process": {"cmd": "/bin/sh", "args": ["-c", script]}, "stdin": False})
        return self.stream("/process.Process/Start", box, body)

    def stream(self, path: str, box: dict[str, str], body: bytes) -> list[dict[str, object]]:
        answer = self.http.post(path, headers={**box, "Content-Type": STREAM_TYPE}, content=body)
        assert (answer.status_code, answer.headers["content-type"]) == (200, STREAM_TYPE), answer.text
        *others, last = split(answer.content)
        assert last[0] == 2
        return [json.loads(text) for _, text in (*others, last)]


def split(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        flags, length = struct.unpack_from(">BI", data)
        yield flags, data[5 : 5 + length]
        data = data[5 + length :]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[E2bPort]:
    data_dir = tmp_path_factory.mktemp("e2b") / "data"
    with hold_ports() as free, running(data_dir, {"e2b_port": free}):
        made = E2bPort(f"http://127.0.0.1:{free}", data_dir)
        with made.http:
            yield made
