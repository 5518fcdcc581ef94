"""The port for E2B's clients, without them: who may do what, and what bad input gets.
``tests/counterparts/test_e2b.py`` has the clients.
"""

from __future__ import annotations

import json
import re
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.protocol.boxes import SandboxState
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.server.e2b.frames import STREAM_TYPE, EnvelopeReader, encode_frame
from blixard.server.e2b.lifecycle import full_id
from tests.integration.serve_rig import command, running
from tests.ports import hold_ports
from tests.support.e2b_port import E2bPort, port, token_to_key
from tests.support.shell import run
from tests.waiting import until

__all__ = ["port"]

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def key(port: E2bPort) -> dict[str, str]:
    return port.key()


@pytest.fixture(scope="module")
def box(port: E2bPort, key: dict[str, str]) -> dict[str, str]:
    return port.create(key)


def test_a_key_cannot_use_a_sandbox_to_which_an_owner_has_granted_a_path(port: E2bPort, tmp_path: Path) -> None:
    port.key_of_other()
    headers = port.create(port.key())
    with port.client() as client:
        client.sandboxes.extend(full_id(headers["E2b-Sandbox-Id"]), grants=Grants(read=(str(tmp_path),)))
    refused = port.http.get("/files", params={"path": str(tmp_path)}, headers=headers)
    assert (refused.status_code, "only an owner" in refused.text) == (403, True)


def test_a_port_that_is_taken_is_told_with_its_own_setting(port: E2bPort, tmp_path: Path) -> None:
    taken = port.http.base_url.port
    done = subprocess.run(command(tmp_path, {"e2b_port": taken}), capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 2
    assert f"port {taken}" in done.stderr
    assert "server.e2b_port" in done.stderr


def test_the_settings_say_where_it_listens_and_what_its_sandboxes_reach(tmp_path: Path) -> None:
    with hold_ports() as free:
        own = f"127.0.0.2:{free}"
        settings = {"e2b_port": free, "e2b_host": "127.0.0.2", "e2b_hosts": [own]}
        with running(tmp_path, settings, others={"sandbox": {"domain": "boxes.example"}}):
            port = E2bPort(f"http://{own}", tmp_path)
            with port.http, port.client() as client:
                made = port.http.post("/v2/sandboxes", headers=port.key(), json={"templateID": "base"}).json()
                assert made["domain"] == "boxes.example"
                assert client.sandboxes.get(full_id(made["sandboxID"])).grants.hosts == (own,)
                proxied = {"network": {"egressProxy": {"address": "proxy.example:1080"}}}
                refused = port.http.post("/v2/sandboxes", headers=port.key(), json=proxied)
                assert (refused.status_code, "bypass the proxy" in refused.json()["message"]) == (501, True)
                refused = port.http.post("/v2/sandboxes", headers=port.key_of_other(), json={"templateID": "base"})
                assert (refused.status_code, "namespace set other" in refused.json()["message"]) == (403, True)


@pytest.mark.release
def test_a_pause_warns_that_memory_is_not_kept(tmp_path, capfd):
    with hold_ports() as free, running(tmp_path, {"e2b_port": free}):
        port = E2bPort(f"http://127.0.0.1:{free}", tmp_path)
        with port.http:
            for memory in (False, True):
                name = port.create(key := port.key())["E2b-Sandbox-Id"]
                port.http.post(f"/sandboxes/{name}/pause", headers=key, json={"memory": memory}).raise_for_status()
                assert ("pausing stops all processes" in capfd.readouterr().err) is memory


def test_doctor_reports_an_ordinary_token_that_was_used_as_a_key(port: E2bPort, key: dict[str, str]) -> None:
    with port.client() as client:
        used, _ = (client.create_token(CreateTokenRequest(name=name, scopes=[Scope.READ])) for name in ("used", "idle"))
    for headers in (key, {"X-API-KEY": token_to_key(used.secret)}):
        port.http.get("/v2/sandboxes", headers=headers).raise_for_status()
    assert re.findall(r"(\w+) \(token_", run(port.data_dir.parent, "doctor").stdout) == ["used"]


def test_a_command_is_answered_with_its_events(port: E2bPort, box: dict[str, str]) -> None:
    start, data, end, last = port.run(box, "echo hi; exit 3")
    assert (list(start["event"]), data, last) == (["start"], {"event": {"data": {"stdout": "aGkK"}}}, {})
    assert end == {"event": {"end": {"exitCode": 3, "exited": True, "status": "exit status 3"}}}


@pytest.mark.parametrize("wrong", [{}, {"X-API-KEY": "e2b_" + "0" * 64}, {"X-API-KEY": "sk-1"}])
def test_a_wrong_key_opens_nothing(port: E2bPort, box: dict[str, str], wrong: dict[str, str]) -> None:
    answers = [
        port.http.post("/v2/sandboxes", headers=wrong, json={"templateID": "base"}),
        port.http.get("/v2/sandboxes", headers=wrong),
        port.http.delete(f"/sandboxes/{box['E2b-Sandbox-Id']}", headers=wrong),
    ]
    for answer in answers:
        assert (answer.status_code, answer.json()["code"]) == (401, 401)


def test_each_token_opens_its_own_port_of_its_own_sandbox(
    port: E2bPort, key: dict[str, str], box: dict[str, str]
) -> None:
    name, programs, code = box.values()
    other = port.create(key)
    swapped = {"E2b-Sandbox-Id": name, "X-Access-Token": code, "E2B-Traffic-Access-Token": programs}
    foreign = {**other, "E2b-Sandbox-Id": name}
    for headers in (swapped, foreign, {"E2b-Sandbox-Id": name}, {"E2b-Sandbox-Id": name, **key}):
        assert port.http.get("/files", headers=headers, params={"path": "/etc/passwd"}).status_code == 401
        assert port.http.get("/contexts", headers=headers).status_code == 401
        stat = port.http.post("/filesystem.Filesystem/Stat", headers=headers, json={"path": "/"})
        assert (stat.status_code, stat.json()["code"]) == (401, "unauthenticated")
    port.http.delete(f"/sandboxes/{other['E2b-Sandbox-Id']}", headers=key)


def test_a_key_has_the_rights_of_its_token_and_ends_with_it(port: E2bPort) -> None:
    reader = port.key(Scope.READ)
    refused = port.http.post("/v2/sandboxes", headers=reader, json={"templateID": "base"})
    assert (refused.status_code, "scope `submit`" in refused.json()["message"]) == (403, True)
    assert port.http.get("/v2/sandboxes", headers=reader).status_code == 200
    key = port.key()
    box = port.create(key)
    with port.client() as client:
        client.revoke_token(client.tokens()[0].id)
    assert port.http.get("/files", headers=box, params={"path": "/etc/passwd"}).status_code == 401


def test_sandboxes_of_others_are_not_there_for_these_clients(port: E2bPort, key: dict[str, str]) -> None:
    from blixard import Sandbox

    with port.client() as client, Sandbox.create(client=client) as own:
        for method, path in (("GET", ""), ("DELETE", ""), ("POST", "/connect"), ("POST", "/pause")):
            answer = port.http.request(method, f"/sandboxes/{own.id}{path}", headers=key)
            assert answer.status_code == 404, path
        listed = port.http.get("/v2/sandboxes", headers=key).json()
        assert own.id not in [full_id(item["sandboxID"]) for item in listed]
        assert client.sandboxes.get(own.id).state is SandboxState.RUNNING


def test_a_key_of_another_namespace_sees_nothing(port: E2bPort, key: dict[str, str], box: dict[str, str]) -> None:
    name = box["E2b-Sandbox-Id"]
    stranger = port.key_of_other()
    assert port.http.get("/v2/sandboxes", headers=stranger).json() == []
    for method, path in (("GET", ""), ("DELETE", ""), ("POST", "/connect"), ("POST", "/pause"), ("POST", "/timeout")):
        answer = port.http.request(method, f"/sandboxes/{name}{path}", headers=stranger)
        assert answer.status_code == 404, path
    own = port.create(stranger)
    assert port.http.get("/files", headers={**own, "E2b-Sandbox-Id": name}, params={"path": "a"}).status_code == 401
    assert port.http.get(f"/sandboxes/{own['E2b-Sandbox-Id']}", headers=key).status_code == 404
    assert port.run(own, "echo hi")[1] == {"event": {"data": {"stdout": "aGkK"}}}
    with port.client() as client:
        assert client.sandboxes.get(full_id(name)).state is SandboxState.RUNNING
        client.remove_namespace("other")
    assert port.http.get("/health", headers=own).status_code == 401


@pytest.mark.parametrize(
    ("asked", "status"),
    [
        ({"network": {"allowOut": ["example.com"]}}, 403),
        ({"mcp": {"search": {}}}, 501),
        ({"volumeMounts": [{"name": "x", "path": "/x"}]}, 501),
        ({"network": {"exposeLocalhostPorts": False}}, 501),
        ({"templateID": "my-own"}, 404),
        ({"timeout": "soon"}, 400),
        ({"metadata": {"long": "x" * 300}}, 400),
    ],
)
def test_what_was_not_granted_stays_closed_whatever_a_client_asks(
    port: E2bPort, key: dict[str, str], asked: dict[str, object], status: int
) -> None:
    before = port.http.get("/v2/sandboxes", headers=key).json()
    answer = port.http.post("/v2/sandboxes", headers=key, json={"templateID": "base", **asked})
    assert (answer.status_code, answer.json()["code"]) == (status, status)
    assert port.http.get("/v2/sandboxes", headers=key).json() == before


def test_whoever_asks_for_the_internet_gets_what_the_server_allows(port: E2bPort, key: dict[str, str]) -> None:
    box = port.create(key, allow_internet_access=True)
    with port.client() as client:
        assert client.sandboxes.get(full_id(box["E2b-Sandbox-Id"])).grants.hosts == ()
    port.http.delete(f"/sandboxes/{box['E2b-Sandbox-Id']}", headers=key)


def test_an_id_can_be_part_of_a_host_name_for_which_certificates_hold(box: dict[str, str]) -> None:
    assert re.fullmatch("[0-9a-z]+", box["E2b-Sandbox-Id"])


def test_a_request_that_is_sent_again_creates_one_sandbox(port: E2bPort, key: dict[str, str]) -> None:
    headers = {**key, "Idempotency-Key": "once"}
    names = {port.create(headers)["E2b-Sandbox-Id"] for _ in range(2)}
    assert len(names) == 1
    port.http.delete(f"/sandboxes/{names.pop()}", headers=key)


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (encode_frame({"process": {"cmd": "true"}})[:-3], "invalid_argument"),
        (b"", "invalid_argument"),
        (encode_frame({}) * 2, "invalid_argument"),
        (encode_frame({"process": {"cmd": 5}}), "invalid_argument"),
        (struct.pack(">BI", 0, 1 << 31), "invalid_argument"),
        (struct.pack(">BI", 1, 2) + b"{}", "unimplemented"),
    ],
)
def test_a_damaged_stream_gets_the_error_of_its_protocol(
    port: E2bPort, box: dict[str, str], body: bytes, code: str
) -> None:
    (last,) = port.stream("/process.Process/Start", box, body)
    assert last["error"]["code"] == code
    running_now = port.http.post("/process.Process/List", headers=box, json={})
    assert running_now.json() == {"processes": []}


def test_an_upload_that_breaks_off_leaves_nothing(port: E2bPort, box: dict[str, str]) -> None:
    def half(head: bytes) -> Iterator[bytes]:
        yield head + b"x" * 3_000_000
        raise ConnectionError("the client has gone")

    form = b'--b\r\nContent-Disposition: form-data; name="file"; filename="cut"\r\n\r\n'
    for kind, head in (("application/octet-stream", b""), ("multipart/form-data; boundary=b", form)):
        headers = {**box, "Content-Type": kind}
        with pytest.raises(ConnectionError):
            port.http.post("/files", headers=headers, params={"path": "cut/file"}, content=half(head))
    # A file that comes later is whole, and the only one.
    written = port.http.post("/files", headers=box, params={"path": "cut/whole"}, content=b"1")
    assert written.json() == [{"name": "whole", "type": "file", "path": "/home/user/cut/whole"}]
    assert port.run(box, "ls -A cut")[1] == {"event": {"data": {"stdout": "d2hvbGUK"}}}


def test_code_whose_client_has_gone_is_interrupted(port: E2bPort, box: dict[str, str]) -> None:
    endless = "import time\nprint(1, flush=True)\nwhile True: time.sleep(0.01)"
    with port.http.stream("POST", "/execute", headers=box, json={"code": endless}) as answer:
        assert "stdout" in next(answer.iter_lines())
    assert '"text":"42"' in port.http.post("/execute", headers=box, json={"code": "6 * 7"}).text


def test_a_client_that_speaks_another_format_or_newer_calls_is_told(
    port: E2bPort, key: dict[str, str], box: dict[str, str]
) -> None:
    answer = port.http.post("/v9/sandboxes", headers=key, json={})
    assert (answer.status_code, "is not supported" in answer.json()["message"]) == (501, True)
    assert port.http.get(f"/sandboxes/{box['E2b-Sandbox-Id']}/logs", headers=key).status_code == 501
    binary = {**box, "Content-Type": "application/proto"}
    answer = port.http.post("/filesystem.Filesystem/Stat", headers=binary, content=b"\x0a\x01/")
    assert (answer.status_code, answer.json()["code"]) == (415, "invalid_argument")
    answer = port.http.post("/filesystem.Filesystem/Teleport", headers=box, json={})
    assert (answer.status_code, answer.json()["code"]) == (501, "unimplemented")
    closed = port.http.get("/", headers={**box, "E2b-Sandbox-Port": "8000"})
    assert (closed.status_code, "port is not open" in closed.json()["message"]) == (502, True)


def test_a_program_goes_on_without_its_client_and_a_watcher_ends_with_it(port: E2bPort, box: dict[str, str]) -> None:
    def programs() -> dict[str, str]:
        with port.client() as client:
            found = client.sandboxes.programs(full_id(box["E2b-Sandbox-Id"]))
        return {program.argv[0]: str(program.state) for program in reversed(found)}

    headers = {**box, "Content-Type": STREAM_TYPE}
    body = encode_frame({"process": {"cmd": "sleep", "args": ["600"]}})
    with port.http.stream("POST", "/process.Process/Start", headers=headers, content=body) as answer:
        reader = EnvelopeReader()
        (start,) = reader.feed(next(answer.iter_bytes()))
    pid = json.loads(start)["event"]["start"]["pid"]
    body = encode_frame({"path": "/tmp"})
    with port.http.stream("POST", "/filesystem.Filesystem/WatchDir", headers=headers, content=body) as answer:
        assert json.loads(reader.feed(next(answer.iter_bytes()))[0]) == {"start": {}}
    until(lambda: programs()["python3"] == "ended")
    assert programs()["sleep"] == "running"
    answer = port.http.post("/process.Process/SendSignal", headers=box, json={"process": {"pid": pid}})
    assert answer.json() == {}
    until(lambda: programs()["sleep"] == "ended")


def test_a_sandbox_that_has_ended_is_told_in_the_words_that_clients_look_for(
    port: E2bPort, key: dict[str, str]
) -> None:
    box = port.create(key)
    assert port.http.get("/health", headers=box).status_code == 204
    path = f"/sandboxes/{box['E2b-Sandbox-Id']}"
    assert [port.http.delete(path, headers=key).status_code for _ in range(2)] == [204, 404]
    body = encode_frame({"process": {"cmd": "true"}})
    answers = [
        port.http.get("/health", headers=box),
        port.http.get("/files", headers=box, params={"path": "a"}),
        port.http.post("/execute", headers=box, json={"code": "1"}),
        port.http.post("/process.Process/Start", headers={**box, "Content-Type": STREAM_TYPE}, content=body),
    ]
    for answer in answers:
        assert (answer.status_code, "was not found" in answer.json()["message"]) == (502, True)
