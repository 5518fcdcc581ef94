"""Paging, background output, renames, ignored options and the disk limit, through the E2B port of one small server."""

import base64
import datetime as dt
import json
import tempfile
from pathlib import Path

import httpx
import pytest

from blixard import Sandbox
from blixard.domain.rules.limits import MIB
from blixard.errors import LimitExceeded
from blixard.sandboxes.agent.notebook.results import MAX_SAVED_IMAGES
from blixard.server.e2b.frames import STREAM_TYPE, encode_frame
from blixard.server.e2b.lifecycle import full_id
from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.support.e2b_port import E2bPort, split
from tests.waiting import until

FORM = b'--b\r\nContent-Disposition: form-data; name="file"; filename="big"\r\n\r\n'


@pytest.fixture(scope="module")
def port():
    """The data directory is below /dev/shm, so every test also checks that sandboxes work there."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, hold_ports() as free:
        data_dir = Path(directory, "data")
        with running(data_dir, {"e2b_port": free}, others={"sandbox": {"disk": "20MiB"}}) as server:
            port = E2bPort(f"http://127.0.0.1:{free}", data_dir)
            with port.http:
                yield port
            server.signal(15)
            server.end()
            until(lambda: not (data_dir / "boxes/scratch").exists())


@pytest.fixture(scope="module")
def key(port):
    return port.key()


@pytest.fixture
def box(port, key):
    box = port.create(key)
    yield box
    port.http.delete(f"/sandboxes/{box['E2b-Sandbox-Id']}", headers=key)


def text(messages, stream="stdout"):
    parts = (message.get("event", {}).get("data", {}).get(stream, "") for message in messages)
    return b"".join(map(base64.b64decode, parts)).decode()


def upload(port, box, content, path="big", kind="application/octet-stream"):
    return port.http.post("/files", headers={**box, "Content-Type": kind}, params={"path": path}, content=content)


@pytest.mark.parametrize("order", ["asc", "desc"])
def test_killing_sandboxes_while_paging_skips_none(port, key, order):
    # Ids that derive from an idempotency key do not sort by time.
    keys = ({**key, "Idempotency-Key": f"{order}{number}"} for number in range(4))
    made = [port.create(each, metadata={"order": order})["E2b-Sandbox-Id"] for each in keys]
    query, seen = {"limit": 2, "order": order, "metadata": f"order={order}", "nextToken": ""}, []
    while query["nextToken"] is not None:
        page = port.http.get("/v2/sandboxes", headers=key, params=query)
        for item in page.json():
            seen.append(item["sandboxID"])
            port.http.delete(f"/sandboxes/{item['sandboxID']}", headers=key)
        query["nextToken"] = page.headers.get("x-next-token")
    assert seen == (made if order == "asc" else made[::-1])


def test_a_listing_applies_or_rejects_its_filters(port, key, box):
    def listed(**query):
        return port.http.get("/v2/sandboxes", headers=key, params=query)

    (item,) = listed(template="base", startedAfter="2020-01-01T00:00:00Z").json()
    assert item["sandboxID"] == box["E2b-Sandbox-Id"]
    later = dt.datetime.fromisoformat(item["startedAt"]) + dt.timedelta(seconds=1)
    assert listed(template="other").json() == listed(startedAfter=later.isoformat()).json() == []
    assert listed(startedAfter="soon").status_code == listed(nextToken="2").status_code == 400


def test_a_command_includes_the_output_of_its_background_processes(port, box):
    messages = port.run(box, "(while kill -0 $$ 2>/dev/null; do sleep 0.05; done; echo late) & echo early; exit 3")
    assert (text(messages), text(messages, "stderr")) == ("early\nlate\n", "")
    assert messages[-2]["event"]["end"]["exitCode"] == 3


def test_a_background_server_outlives_its_command_which_reports_the_cut(port, box):
    headers = {**box, "Content-Type": STREAM_TYPE, "Connect-Timeout-Ms": "4000"}
    body = encode_frame({"process": {"cmd": "/bin/sh", "args": ["-c", "sleep 600 & echo $!"]}})
    response = port.http.post("/process.Process/Start", headers=headers, content=body)
    messages = [json.loads(message) for _, message in split(response.content)]
    assert "later output is not shown" in text(messages, "stderr")
    assert messages[-2]["event"]["end"]["exitCode"] == 0
    assert text(port.run(box, f"kill {text(messages).strip()} && echo alive")) == "alive\n"


def test_a_rename_works_across_mounts_and_loses_nothing(port, box):
    def move(source, destination):
        body = {"source": source, "destination": destination}
        return port.http.post("/filesystem.Filesystem/Move", headers=box, json=body).status_code

    port.run(box, "mkdir -p /tmp/d full/x /workspace/w; echo 1 >/tmp/f; echo 2 >/tmp/d/g; ln -s g /tmp/d/link")
    port.run(box, "echo 3 >/workspace/w/h")
    assert [move("/tmp/f", "full"), move("/tmp/d", "full"), move("/etc/passwd", "passwd")] == [400] * 3
    assert [move("/workspace/w", "/mnt/data/w/inner"), move("/tmp/missing", "m")] == [400, 404]
    assert [move("/tmp/f", "f"), move("/tmp/d", "d"), move("/workspace/w/h", "/mnt/data/w/h")] == [200] * 3
    found = port.run(box, "cat f d/link /workspace/w/h; readlink d/link; ls -A; ls -d /tmp/f /tmp/d")
    assert text(found).split() == ["1", "2", "3", "g", "d", "f", "full"]


@pytest.mark.parametrize(("user", "status"), [("user:", 200), ("root:", 200), ("nobody:", 501), ("proxy:secret", 200)])
def test_a_user_with_fewer_rights_is_rejected(port, box, user, status):
    headers = {**box, "Authorization": f"Basic {base64.b64encode(user.encode()).decode()}"}
    assert port.http.post("/filesystem.Filesystem/Stat", headers=headers, json={"path": "/"}).status_code == status


def pause(port, key, box, **options):
    port.http.post(f"/sandboxes/{box['E2b-Sandbox-Id']}/pause", headers=key, json=options).raise_for_status()


@pytest.mark.parametrize("memory", [True, False])
def test_tmp_survives_a_pause(port, key, box, memory):
    port.run(box, "cd /tmp; mkdir chat; echo hello >chat/history; ln -s chat/history link; touch gone")
    pause(port, key, box, memory=memory)
    assert text(port.run(box, "cat /tmp/link; rm /tmp/gone && echo removed")) == "hello\nremoved\n"
    pause(port, key, box, memory=memory)
    assert text(port.run(box, "cat /tmp/link; ls /tmp/gone")) == "hello\n"


def test_a_pause_skips_what_it_cannot_keep_of_tmp(port, key, box):
    port.run(box, "cd /tmp; echo 1 >a; truncate -s 6M big; mkfifo pipe; mkdir -m 0 closed; echo 2 >z")
    pause(port, key, box)
    assert text(port.run(box, "cd /tmp; cat a z; ls -d big pipe closed")) == "1\n2\n"


def test_a_fork_omits_tmp(port, key, box):
    port.run(box, "echo home >~/file; echo tmp >/tmp/file")
    pause(port, key, box)
    with port.client() as client:
        source = Sandbox.connect(full_id(box["E2b-Sandbox-Id"]), client=client)
        with source.fork() as fork:
            assert fork.commands.run("cat ~/file /tmp/file || true").stdout == "home\n"
        assert source.files.read("/tmp/file") == "tmp\n"


def test_the_requested_retention_holds_after_a_pause(port, key):
    name = port.create(key, pausedRetentionSeconds=7200)["E2b-Sandbox-Id"]
    port.http.post(f"/sandboxes/{name}/pause", headers=key)
    shown = port.http.get(f"/sandboxes/{name}", headers=key).json()
    kept = dt.datetime.fromisoformat(shown["expiresAt"]) - dt.datetime.fromisoformat(shown["startedAt"])
    assert (shown["pausedRetentionSeconds"], kept // dt.timedelta(hours=1)) == (7200, 2)
    port.http.delete(f"/sandboxes/{name}", headers=key)


@pytest.mark.parametrize(
    ("kind", "head"),
    [("application/octet-stream", b""), ("multipart/form-data; boundary=b", FORM)],
    ids=["raw", "form"],
)
def test_an_upload_that_breaks_off_releases_its_space(port, box, kind, head):
    def unnamed():
        return text(port.run(box, "ls -l /proc/[0-9]*/fd 2>/dev/null | grep '/home/.*deleted'"))

    def broken():
        yield head + b"x" * (15 * MIB)
        until(unnamed)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        upload(port, box, broken(), kind=kind)
    until(lambda: not unnamed())
    assert upload(port, box, b"x" * (18 * MIB)).status_code == 200


def test_an_upload_is_rejected_as_it_passes_the_disk_limit(port, box):
    rejected = upload(port, box, b"x" * (30 * MIB))
    assert (rejected.status_code, "sandbox.disk" in rejected.json()["message"]) == (400, True)
    with port.client() as client:
        files = Sandbox.connect(full_id(box["E2b-Sandbox-Id"]), client=client).files
        with pytest.raises(LimitExceeded, match="20 MiB"):
            files.write("big", b"x" * (30 * MIB))
    for _ in range(2):  # a replacement needs no space for both versions
        assert upload(port, box, b"x" * (14 * MIB)).status_code == 200
    assert upload(port, box, b"x" * (10 * MIB), "second").status_code == 400
    assert text(port.run(box, "ls -A . /workspace")).split() == [".:", "big", "/workspace:"]


def test_an_upload_counts_what_commands_have_written(port, box):
    assert upload(port, box, b"x", "small").status_code == 200
    port.run(box, f"head -c {15 * MIB} /dev/urandom >own")
    assert upload(port, box, b"x" * (10 * MIB)).status_code == 400


def execute(port, box, code, **fields):
    response = port.http.post("/execute", headers=box, json={"code": code, **fields})
    return [json.loads(line) for line in response.raise_for_status().iter_lines()][:-1]


def test_the_timeout_stops_a_busy_command_and_keeps_files(port, key):
    box = port.create(key)
    upload(port, box, b"kept")
    port.http.post(f"/sandboxes/{box['E2b-Sandbox-Id']}/timeout", headers=key, json={"timeout": 1})
    assert "sandbox was killed" in port.run(box, "while :; do :; done")[-1]["error"]["message"]
    until(lambda: port.http.get("/health", headers=box).status_code == 502)
    assert port.http.get("/files", headers=box, params={"path": "big"}).text == "kept"


def test_a_call_extends_the_timeout(port, key, box):
    path = f"/sandboxes/{box['E2b-Sandbox-Id']}"
    port.http.post(f"{path}/timeout", headers=key, json={"timeout": 600})
    earliest = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=600)
    port.run(box, "true")
    with port.client() as client:
        assert client.sandboxes.get(full_id(box["E2b-Sandbox-Id"])).pauses_at > earliest


def test_killing_a_sandbox_breaks_the_stream_of_a_cell(port, key, box):
    with port.http.stream("POST", "/execute", headers=box, json={"code": "print()\n!sleep 600"}) as response:
        next(lines := response.iter_lines())
        port.http.delete(f"/sandboxes/{box['E2b-Sandbox-Id']}", headers=key)
        with pytest.raises(httpx.RemoteProtocolError):
            list(lines)


def test_a_private_port_resumes_its_sandbox_only_with_the_token(port, key):
    box = port.create(key, autoResume={"enabled": True}, network={"allowPublicTraffic": False})
    path, target = f"/sandboxes/{box['E2b-Sandbox-Id']}", {**box, "E2b-Sandbox-Port": "8000"}
    port.http.post(f"{path}/pause", headers=key)
    for headers, expected in (
        ({**target, "E2B-Traffic-Access-Token": ""}, (403, "paused")),
        (target, (502, "running")),
    ):
        assert (
            port.http.get("/", headers=headers).status_code,
            port.http.get(path, headers=key).json()["state"],
        ) == expected


def test_masked_host(port, key):
    box = port.create(key, network={"maskRequestHost": "app:${PORT}"})
    execute(port, box, "from wsgiref.simple_server import *; server = make_server('127.0.0.1', 8000, demo_app)")
    execute(port, box, "import threading; threading.Thread(target=server.handle_request).start()")
    assert "HTTP_HOST = 'app:8000'" in port.http.get("/", headers={**box, "E2b-Sandbox-Port": "8000"}).text


def test_metadata_and_links_survive_a_snapshot(port, key, box):
    assert upload(port, {**box, "X-Metadata-A": "b" * 5000}, b"").status_code == 400
    assert upload(port, {**box, "X-Metadata-Kind": "draft"}, b"").json()[0]["metadata"] == {"kind": "draft"}
    port.run(box, "ln -s big link")
    snapshot = port.http.post(f"/sandboxes/{box['E2b-Sandbox-Id']}/snapshots", headers=key, json={"name": "a"}).json()
    copy = port.create(key, templateID="a")
    file, link = port.http.post("/filesystem.Filesystem/ListDir", headers=copy, json={}).json()["entries"]
    assert (file["metadata"], file["owner"], link["symlinkTarget"]) == ({"kind": "draft"}, "user", "/home/user/big")
    for source, expected in ((box, [snapshot]), (copy, [])):
        assert (
            port.http.get("/snapshots", headers=key, params={"sandboxID": source["E2b-Sandbox-Id"]}).json() == expected
        )


def test_a_polled_watcher_is_current(port, box):
    def call(name, body):
        return port.http.post(f"/filesystem.Filesystem/{name}", headers=box, json=body).json()

    assert call("CreateWatcher", {"path": "missing"})["code"] == "not_found"
    watcher = call("CreateWatcher", {"includeEntry": True})
    upload(port, box, b"12")
    assert [event["entry"]["size"] for event in call("GetWatcherEvents", watcher)["events"]] == ["2"] * 3


def test_metrics(port, key, box):
    upload(port, box, bytes(MIB))
    path = f"/sandboxes/{box['E2b-Sandbox-Id']}/metrics"
    (sample,) = port.http.get(path, headers=key).json()
    assert (sample["diskUsed"] // MIB, sample["diskTotal"] // MIB, sample["memUsed"] > MIB) == (1, 20, True)
    assert port.http.get(path, headers=key, params={"end": 1}).json() == []


def test_shown_and_saved_images(port, box):
    code = """
        import PIL.Image
        image = PIL.Image.new("L", (1, 1))
        image.show()
        for _ in range(50):
            image.save("a.png")
    """
    assert ["png" in line for line in execute(port, box, code)] == [True] * (1 + MAX_SAVED_IMAGES)


def test_jupyter_kernel(port, box):
    def run(code, **fields):
        return execute(port, box, code, language="python3", **fields)[-1]

    missing = port.http.post("/execute", headers=box, json={"code": "1", "language": "cobol"})
    assert (missing.status_code, "no Jupyter kernel for 'cobol'" in missing.text) == (501, True)
    assert [context["language"] for context in port.http.get("/contexts", headers=box).json()] == ["python"]
    assert run("import os, time; os.environ['A']", env_vars={"A": 'a"b'})["text"] == 'a"b'
    slow = {"code": "print(flush=True); time.sleep(600)", "language": "python3"}
    with port.http.stream("POST", "/execute", headers=box, json=slow) as response:
        next(response.iter_lines())
    assert run("os.environ['A']")["name"] == "KeyError"
    assert run("os._exit(0)")["name"] == "KernelDied"
    assert "variables of this context were lost" in run("pass")["text"]
    pid = run("import os; os.getpid()")["text"]
    run("os.kill(os.getppid(), 9); import time; time.sleep(600)")
    until(lambda: not text(port.run(box, f"cat /proc/{pid}/cmdline")))


def test_a_form_field_without_a_file_name_is_written(port):
    box = port.create(port.key())
    form = {"file": (None, "text"), "comment": (None, "ignored")}
    assert len(port.http.post("/files", params={"path": "a.txt"}, headers=box, files=form).json()) == 1
    assert port.http.get("/files", params={"path": "a.txt"}, headers=box).text == "text"
    assert port.http.post("/files", headers=box, files=form).status_code == 400


@pytest.mark.parametrize(
    ("metadata", "message"),
    [({"title": "語" * 30}, "metadata key 'title'"), (dict.fromkeys(map(str, range(40)), ""), "metadata has 40 keys")],
)
def test_oversized_metadata_is_named(port, metadata, message):
    response = port.http.post("/v2/sandboxes", headers=port.key(), json={"templateID": "base", "metadata": metadata})
    assert message in response.json()["message"]
