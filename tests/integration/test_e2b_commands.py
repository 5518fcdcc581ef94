"""Commands and file errors on the E2B port behave as under E2B's own daemon."""

import base64
import json

import pytest

from blixard import Sandbox
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.server.e2b.frames import STREAM_TYPE, EnvelopeReader, encode_frame
from blixard.server.e2b.lifecycle import full_id
from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.support.e2b_port import E2bPort
from tests.support.microvm import vm_settings
from tests.waiting import until

pytestmark = pytest.mark.timeout(400)
MAXIMUM = pytest.param("maximum", marks=[pytest.mark.vm, pytest.mark.release])
FAMILY = "sleep 601 & exec setsid sh -c 'sleep 601 & echo ready; wait'"
"""Has a child in its first process group, and another in the group that it creates."""


@pytest.fixture(scope="module", params=["standard", MAXIMUM])
def isolation(request):
    return request.param


@pytest.fixture(scope="module")
def port(tmp_path_factory, isolation):
    directory = tmp_path_factory.mktemp("e2b")
    others = {"sandbox": {"disk": "64MiB"}}
    if isolation == "maximum":
        others["vm"] = vm_settings(directory / "vm")
    with (
        hold_ports() as free,
        running(directory / "data", {"e2b_port": free, "e2b_isolation": isolation}, others=others) as server,
    ):
        port = E2bPort(f"http://127.0.0.1:{free}", directory / "data")
        port.api_url = f"{server.url}/api/v1"
        with port.http:
            yield port


@pytest.fixture(scope="module")
def key(port):
    return port.key()


@pytest.fixture(scope="module")
def box(port, key):
    box = port.create(key, timeout=400, envVars={"LOGNAME": "ada"})
    yield box
    port.http.delete(f"/sandboxes/{box['E2b-Sandbox-Id']}", headers=key)


def output(port, box, script):
    parts = (message.get("event", {}).get("data", {}).get("stdout", "") for message in port.run(box, script))
    return b"".join(map(base64.b64decode, parts)).decode()


def start(port, box, script, **config):
    """Start a command, and disconnect after its first output."""
    body = encode_frame({"process": {"cmd": "/bin/sh", "args": ["-c", script], **config}})
    reader = EnvelopeReader()
    headers = {**box, "Content-Type": STREAM_TYPE}
    with port.http.stream("POST", "/process.Process/Start", headers=headers, content=body) as response:
        events = (json.loads(message)["event"] for chunk in response.iter_bytes() for message in reader.feed(chunk))
        pid = next(events)["start"]["pid"]
        next(event for event in events if "data" in event)
    return pid


def kill(port, box, pid):
    body = {"process": {"pid": pid}, "signal": "SIGNAL_SIGKILL"}
    port.http.post("/process.Process/SendSignal", headers=box, json=body).raise_for_status()


def count_sleepers(port, box):
    return output(port, box, "cat /proc/[0-9]*/cmdline").count("sleep\x00601")


def list_commands(port, box):
    return port.http.post("/process.Process/List", headers=box, json={}).json()["processes"]


def test_setsid_runs_in_place(port, box):
    assert port.run(box, "exec setsid sh -c 'exit 3'")[-2]["event"]["end"]["exitCode"] == 3


def test_own_commands_lead_their_group(port, box):
    with port.client() as client:
        result = Sandbox.connect(full_id(box["E2b-Sandbox-Id"]), client=client).commands.run("cat /proc/$$/stat")
    pid, _, _, _, group, *_ = result.stdout.split()
    assert group == pid


def test_kill_ends_children(port, box):
    bystander = start(port, box, "echo ready; sleep 602")
    pid = start(port, box, FAMILY)
    until(lambda: count_sleepers(port, box) == 2)
    kill(port, box, pid)
    until(lambda: count_sleepers(port, box) == 0)
    until(lambda: [command["pid"] for command in list_commands(port, box)] == [bystander])
    kill(port, box, bystander)


def test_timeout_ends_children(port, box):
    body = encode_frame({"process": {"cmd": "/bin/sh", "args": ["-c", FAMILY]}})
    messages = port.stream("/process.Process/Start", {**box, "Connect-Timeout-Ms": "1000"}, body)
    assert messages[-1]["error"]["code"] == "deadline_exceeded"
    until(lambda: count_sleepers(port, box) == 0)


def test_group_leaders_are_reaped(port, box):
    until(lambda: not list_commands(port, box))
    missing = port.stream("/process.Process/Start", box, encode_frame({"process": {"cmd": "nothing"}}))
    assert "'nothing': No such file" in missing[-1]["error"]["message"]
    processes = [line.rpartition(")")[2].split() for line in output(port, box, "cat /proc/[0-9]*/stat").splitlines()]
    agent = output(port, box, "echo $PPID").strip()
    assert sum(fields[:2] == ["Z", agent] for fields in processes) == 1  # The leader of the command that counts.


def test_environment(port, key, box, isolation):
    user = "root" if isolation == "maximum" else "user"
    script = "echo $USER $LOGNAME $E2B_SANDBOX $E2B_SANDBOX_ID"
    assert output(port, box, script).split() == [user, "ada", "true", box["E2b-Sandbox-Id"]]
    (fork,) = port.http.post(f"/sandboxes/{box['E2b-Sandbox-Id']}/fork", headers=key, json={}).json()
    name = fork["sandbox"]["sandboxID"]
    copy = {"E2b-Sandbox-Id": name, "X-Access-Token": fork["sandbox"]["envdAccessToken"]}
    assert output(port, copy, script).split() == [user, "ada", "true", name]
    port.http.delete(f"/sandboxes/{name}", headers=key)


def test_connect_returns_a_recent_status(port, box):
    pid = start(port, box, "echo skipped; exit 3")
    until(lambda: not list_commands(port, box))
    first, end, last = port.stream("/process.Process/Connect", box, encode_frame({"process": {"pid": pid}}))
    assert (first["event"], end["event"]["end"]["exitCode"], last) == ({"start": {"pid": pid}}, 3, {})


def test_listing_has_variables_unless_read_only(port, box):
    pid = start(port, box, "echo ready; sleep 602", envs={"KEY": "secret"}, cwd="/tmp")
    (config,) = (command["config"] for command in list_commands(port, box) if command["pid"] == pid)
    assert (config["envs"], config["cwd"]) == ({"KEY": "secret"}, "/tmp")
    with port.client() as client:
        reader = client.create_token(CreateTokenRequest(name="reader", scopes=(Scope.READ,))).secret
    url = f"{port.api_url}/sandboxes/{full_id(box['E2b-Sandbox-Id'])}/programs"
    newest, *_ = port.http.get(url, headers={"Authorization": f"Bearer {reader}"}).json()
    assert (newest["id"], newest["environment"]) == (f"e2b.{pid}", None)
    kill(port, box, pid)


def test_errors_have_the_words_that_clients_match(port, box):
    port.run(box, "touch file")
    body = encode_frame({"process": {"cmd": "true", "cwd": "/nowhere"}})
    assert port.stream("/process.Process/Start", box, body) == [
        {"error": {"code": "invalid_argument", "message": "cwd '/nowhere' does not exist"}}
    ]

    def call(method, **fields):
        return port.http.post(f"/filesystem.Filesystem/{method}", headers=box, json=fields)

    for words, response in (
        ("is a directory", port.http.get("/files", headers=box, params={"path": "/tmp"})),
        ("path is a file", port.http.post("/files", headers=box, params={"path": "file/a"}, content=b"a")),
        ("path is a file", port.http.post("/files", headers=box, params={"path": "file/a/b"}, content=b"a")),
        ("path is a file", call("MakeDir", path="file/a")),
        ("path is a file", call("Move", source="file", destination="file/a")),
        ("already exists", call("MakeDir", path="file")),
    ):
        assert response.status_code == 400
        assert words in response.json()["message"]


def test_file_moves_out_of_tmp(port, box):
    port.run(box, "echo content > /tmp/moved")
    response = port.http.post(
        "/filesystem.Filesystem/Move", headers=box, json={"source": "/tmp/moved", "destination": "moved"}
    )
    assert response.status_code == 200, response.text
    assert output(port, box, "cat moved /tmp/moved") == "content\n"


def test_a_command_whose_output_is_incomplete_fails(port, box):
    *events, last = port.run(box, "head -c 11000000 /dev/zero")
    assert last["error"]["code"] == "data_loss"
    assert not [message for message in events if "end" in message["event"]]
