"""A trigger as a person uses it: added by a command, backed up, and still there in the restored directory, with its
secret and code.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.integration.serve_rig import running
from tests.waiting import until

PROGRAM = Path(sys.executable).with_name("blixard")
CODE = "def run(event, where):\n    return [event['type'], event['data']['n'], where]\n"


def blixard(directory: Path, *words: str, said: str = "", code: int = 0) -> str:
    """Run a command on a data directory; return what it prints."""
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(directory)}
    done = subprocess.run(
        [PROGRAM, *words],
        cwd=directory.parent,
        env=environment,
        input=said,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout if code == 0 else done.stderr


def send(address: str, secret: str, delivery: str) -> str:
    body = json.dumps({"n": 1, "after": delivery}).encode()
    headers = {
        "content-type": "application/json",
        "x-github-event": "push",
        "x-github-delivery": delivery,
        "x-hub-signature-256": f"sha256={hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()}",
    }
    answer = httpx.post(address, content=body, headers=headers)
    assert answer.status_code == 202, answer.text
    job: str = answer.json()["job"]
    return job


@pytest.mark.release
def test_a_trigger_works_in_a_restored_directory_as_before(tmp_path: Path) -> None:
    data, restored = tmp_path / "data", tmp_path / "restored"
    (tmp_path / "deploy.py").write_text(CODE)
    add = ("trigger", "add", "deploy", "--from", "github", "deploy.py:run", "here")
    made = json.loads(blixard(data, *add, "--json"))
    path = made["trigger"]["path"]
    assert made["address"] == f"http://127.0.0.1:3020{path}"
    blixard(data, "trigger", "rotate", "deploy", "--signing-secret", "-", said="the sender's own\n")
    assert "never-there" in blixard(data, "trigger", "show", "never-there", code=2)
    assert "--from is required" in blixard(data, "trigger", "add", "x", "deploy.py:run", code=2)
    assert "FIELD=VALUE" in blixard(data, *add, "--where", "ref", code=2)

    with running(data) as server:
        assert f"{server.url}{path}\n" in blixard(data, "trigger", "show", "deploy")
        job = send(server.url + path, "the sender's own", "d1")
        assert httpx.post(server.url + path, data={"payload": "{}"}).status_code == 415
        until(lambda: "set the content type" in blixard(data, "trigger", "show", "deploy"))
        assert "rejected a message" in blixard(data, "status")
    blixard(data, "backup", str(tmp_path / "copy"))
    blixard(restored, "restore", str(tmp_path / "copy"))
    shutil.copy(data / "secret.key", restored / "secret.key")
    shutil.rmtree(data)
    blixard(restored, "store", "resume")

    with running(restored, worker=True) as server:
        for secret in (made["secret"], "the sender's own"):
            assert send(server.url + path, secret, "d1") == job
        job = send(server.url + path, "the sender's own", "d2")
        assert "completed" in blixard(restored, "wait", job)
        assert json.loads(blixard(restored, "job", job, "--json"))["result"] == ["push", 1, "here"]
        assert blixard(restored, "trigger", "deliveries", "deploy").count("started") == 2
