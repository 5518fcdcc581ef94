"""Places that do not fit, really made so in a mount namespace: one clear error each. Needs root, or user namespaces."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import httpx
import pytest

from blixard.client.blocking import Client
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import StoreFull
from blixard.sandboxes.run import FREE_SPACE_HINT
from blixard.system.unix_sockets import socket_address
from tests.faults.plant import PROGRAM, plant
from tests.support import own_user
from tests.waiting import PATIENCE, until

NAMESPACE = ["unshare", "-m"] if os.geteuid() == 0 else ["unshare", "-m", "-U", "-r"]


@pytest.mark.parametrize(
    "command", ["run code1.py:f 1", "submit code1.py:f 1", "map code1.py:f list", "serve --port 0", "worker"]
)
def test_a_data_directory_that_cannot_be_written_is_one_clear_error(tmp_path: Path, command: str) -> None:
    (tmp_path / "code1.py").write_text("def f(x):\n    return x\n")
    (tmp_path / "list").write_text("1\n")
    place = tmp_path / "data"
    place.mkdir()
    script = f'mount -t tmpfs -o ro none "$1" && BLIXARD_LOG__FORMAT=text exec "$2" --data-dir "$1" {command}'
    words = [*NAMESPACE, "sh", "-c", script, "sh", str(place), PROGRAM]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE, check=False, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (125, ""), done.stderr
    assert done.stderr.count("error: ") == 1
    assert f"{place} cannot be written" in done.stderr
    assert "BLIXARD_STORAGE__DATA_DIR" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_server_on_a_full_disk_is_not_ready_and_running_jobs_go_on(tmp_path: Path) -> None:
    lease = 2.0
    with plant(tmp_path, leases__duration=f"{lease:g}s", worker__types="process") as site:
        site.data_dir.mkdir()
        script = 'mount -t tmpfs -o size=64m none "$1" && exec "$2" serve --port "$3"'
        words = [*NAMESPACE, "sh", "-c", script, "sh", str(site.data_dir), PROGRAM, str(site.port)]
        server = site.launch(words, "serve")
        until(site.answers, "the server answers")
        httpx.get(f"{site.url}/api/v1/health/live", timeout=PATIENCE)  # The port is bound before the socket.
        inside = Path(f"/proc/{server.pid}/root{site.data_dir}")  # Clients cannot find the socket there.
        with socket_address(inside / "server.sock") as path, own_user.forwarded(Path(path)) as url:
            client = site.client(token=own_user.create_token(url))
        go = tmp_path / "go"
        code = f"import os, time\nwhile not os.path.exists({str(go)!r}): time.sleep(0.02)"
        needs = JobRequirements(isolation=Isolation.MINIMAL)
        job = client.submit(
            JobSpec(name="long", payload=CommandPayload(argv=(sys.executable, "-c", code)), requirements=needs)
        )
        until(lambda: client.job(job).state is JobState.IN_PROGRESS, "the job runs")
        filling = inside / "filling"
        with contextlib.suppress(OSError), filling.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        with pytest.raises(StoreFull):
            client.health()
        time.sleep(2 * lease)  # sleep: longer than a lease lasts
        with pytest.raises(StoreFull):
            client.health()
        filling.unlink()
        until(lambda: is_healthy(client), "the server is ready")
        go.touch()
        assert client.result(job, timeout=PATIENCE).state is JobState.COMPLETED
        assert client.job(job).attempt == 1


def test_a_server_refuses_connections_before_it_lacks_files_itself(tmp_path: Path) -> None:
    with plant(tmp_path, worker__types="process") as site, contextlib.ExitStack() as connections:
        words = ["sh", "-c", 'ulimit -n 256 && exec "$@"', "sh", PROGRAM, "serve", "--port", str(site.port)]
        server = site.launch(words, "serve")
        until(site.answers, "the server answers")
        for _ in range(300):
            last = connections.enter_context(socket.create_connection(("127.0.0.1", site.port), timeout=PATIENCE))
        assert last.recv(100).startswith(b"HTTP/1.1 503 ")
        done = site.start("run", "--isolation", "minimal", "--", "echo", "works", name="run")
        assert done.wait(PATIENCE) == 0, site.said()
        threading.Timer(0.5, connections.close).start()
        assert site.client().health().status == "ok", "it is refused at first, and comes back"
        assert site.stop(server) == 0
        assert "maintenance pass failed" not in site.said()


def is_healthy(client: Client) -> bool:
    with contextlib.suppress(StoreFull):
        return client.health().status == "ok"
    return False


def test_what_cannot_be_written_is_verified_or_the_reason_told(tmp_path: Path) -> None:
    (tmp_path / "code1.py").write_text("def f(x):\n    return x\n")
    data, backup = tmp_path / "data", tmp_path / "backup"
    for arguments in (["submit", "code1.py:f", "1"], ["backup", str(backup)]):
        subprocess.run([PROGRAM, "--data-dir", str(data), *arguments], cwd=tmp_path, check=True, timeout=PATIENCE)
    script = 'mount --bind "$1" "$1" && mount -o remount,ro,bind "$1" && shift && exec "$@"'
    words = [*NAMESPACE, "sh", "-c", script, "sh", str(tmp_path), PROGRAM, "verify", str(data), str(backup)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stdout.count("in order")) == (0, 2), done.stderr
    (data / "blixard.db-wal").write_bytes(b"what a killed server leaves")
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 2
    assert "the latest writes are still in blixard.db-wal" in done.stderr


FULL = """
mount -t tmpfs -o size=3m none "$1" && "$2" --data-dir "$1" submit code1.py:f 1 >"$3" || exit 97
rm -f "$1/ballast"  # Releasing it would make room to open the store for writing.
dd if=/dev/zero of="$1/filling" bs=1k 2>/dev/null
"$2" --data-dir "$1" submit code1.py:f 2; code=$?
"$2" --data-dir "$1" jobs --json >"$4.full" 2>"$4.told" || exit 96
rm "$1/filling"
"$2" --data-dir "$1" jobs --json >"$4" || exit 98
exit $code
"""


def test_a_full_disk_is_one_clear_error_and_loses_nothing(tmp_path: Path) -> None:
    (tmp_path / "code1.py").write_text("def f(x):\n    return x\n")
    place, submitted, listed = tmp_path / "data", tmp_path / "id", tmp_path / "jobs"
    place.mkdir()
    words = [*NAMESPACE, "sh", "-c", FULL, "sh", str(place), PROGRAM, str(submitted), str(listed)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE, check=False, cwd=tmp_path)
    assert done.returncode == 125, done.stderr
    assert done.stderr.count("error: the disk is full") == 1
    assert "Traceback" not in done.stderr
    for path in (listed, tmp_path / "jobs.full"):
        assert [job["id"] for job in json.loads(path.read_text())] == [submitted.read_text().strip()]
    assert "the disk is full" in (tmp_path / "jobs.told").read_text()


FULL_OF_SANDBOXES = """
mount -t tmpfs -o size=40m none "$1"
alias box='"$2" --data-dir "$1" sandbox'
box create report >/dev/null && box create old >/dev/null || exit 97
box exec report -- sh -c 'echo kept > file' || exit 96
dd if=/dev/zero of="$1/filling" bs=1k 2>/dev/null
box create other; echo "created $?"
box exec report -- cat file; echo "went on $?"
box copy code1.py report:code1.py; echo "copied $?"
box delete old >/dev/null; echo "stopped $?"
box list --all --json >"$3"
rm "$1/filling"
box exec report -- ls; echo "free $?"
box exec report -- sh -c 'cat /dev/zero > big' 2>/dev/null
dd if=/dev/zero of="$1/filling" bs=1k 2>/dev/null
box exec report -- rm big && box create old >/dev/null; echo "recovered $?"
"""


def test_a_full_disk_takes_no_new_sandbox_and_loses_none(tmp_path: Path) -> None:
    (tmp_path / "code1.py").write_text("x = 1\n")
    place, listed = tmp_path / "data", tmp_path / "sandboxes"
    place.mkdir()
    words = [*NAMESPACE, "sh", "-c", FULL_OF_SANDBOXES, "sh", str(place), PROGRAM, str(listed)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=3 * PATIENCE, check=False, cwd=tmp_path)
    said = ["created 125", "kept", "went on 0", "copied 125", "stopped 0", "file", "free 0", "recovered 0"]
    assert done.stdout.splitlines() == said, done.stderr
    assert [(box["name"], box["state"]) for box in json.loads(listed.read_text())] == [
        ("old", "ended"),
        ("report", "paused"),
    ]
    errors = [line for line in done.stderr.splitlines() if line.startswith(("error", "hint"))]
    assert errors[0].startswith("error: not enough disk space for another sandbox: 0 MiB free")
    assert errors[2].startswith("error: the disk is full: 'code1.py'")
    assert errors[1] == errors[3] == f"hint: {FREE_SPACE_HINT}"
