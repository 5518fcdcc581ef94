"""What an E2B key cannot reach, and what a persistent sandbox loses when its permissions are revoked."""

import contextlib
import json
import signal
import socket
import subprocess

import httpx
import pytest

from blixard import Image, Sandbox
from blixard.errors import Forbidden
from blixard.server.e2b.keys import key_to_token
from blixard.server.e2b.lifecycle import full_id
from tests.integration.serve_rig import running
from tests.integration.terminal_rig import PROGRAM
from tests.ports import hold_ports
from tests.support.e2b_port import E2bPort
from tests.waiting import until


@contextlib.contextmanager
def serve(data_dir, hosts=(), **others):
    with hold_ports() as free, running(data_dir, {"e2b_port": free, "e2b_hosts": hosts}, others=others) as server:
        port = E2bPort(f"http://127.0.0.1:{free}", data_dir)
        port.api = f"{server.url}/api/v1"
        with port.http:
            yield port
        server.signal(signal.SIGTERM)
        server.end()


@pytest.fixture(scope="module")
def hosts():
    """Two addresses that belong to this test. Only the first is in ``server.e2b_hosts``."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        yield [f"127.0.0.1:{each.getsockname()[1]}" for each in (first, second)]


@pytest.fixture(scope="module")
def port(tmp_path_factory, hosts):
    with serve(tmp_path_factory.mktemp("guards") / "data", hosts[:1]) as port:
        yield port


@pytest.fixture
def client(port):
    with port.client() as client:
        yield client
        client.set_namespace("default", restricted=False)


def build(port, name, **request):
    key = port.key()
    made = port.http.post("/v3/templates", headers=key, json={"name": name}).json()
    return port.http.post(f"/v2/templates/{name}/builds/{made['buildID']}", headers=key, json=request)


def test_a_key_works_only_on_the_e2b_port(port):
    key = port.key_of_other()["X-API-KEY"]
    assert port.http.get("/v2/sandboxes", headers={"X-API-KEY": key}).status_code == 200
    for secret in (key_to_token(key), f"blx_{key[4:]}", f"blx_{key}", key[4:], key):
        response = httpx.get(f"{port.api}/sandboxes", headers={"Authorization": f"Bearer {secret}"}, trust_env=False)
        assert response.status_code == 401
    assert "only on the E2B port" in response.text


def test_a_base_cannot_be_a_path_or_an_unlisted_private_address(port, hosts, tmp_path):
    listed, unlisted = hosts
    for base in (str(tmp_path), f"{tmp_path}/app.tar:1"):
        response = build(port, "refused", fromImage=base)
        assert (response.status_code, "cannot be a path" in response.text) == (403, True)
    for registry in (unlisted, f"https://{unlisted}", unlisted.replace("127.0.0.1", "localhost")):
        response = build(port, "refused", fromImage=f"{registry}/app")
        assert (response.status_code, "server.e2b_hosts" in response.text) == (403, True)
    assert build(port, "refused", fromImage="./app").status_code == 400
    assert build(port, "listed", fromImage=f"{listed}/app").status_code == 202


def test_neither_a_parent_nor_a_step_adds_hosts_to_a_build(port, client, hosts, tmp_path):
    client.set_namespace("default", restricted=False)  # With a second namespace, only an owner could use this base.
    client.images.put("parent", Image(base=str(tmp_path), hosts=hosts))
    install = f"pip install 'tool @ http://{hosts[1]}/tool-1-py3-none-any.whl'"
    assert build(port, "child", fromTemplate="parent", steps=[{"type": "RUN", "args": [install]}]).status_code == 202
    (job,) = until(lambda: [job for job in client.jobs().jobs if "child" in job.name])
    assert client.job(job.id).spec.image.grants().hosts == (hosts[0],)


def test_a_sandbox_loses_a_revoked_path_and_keeps_its_files(port, client, tmp_path):
    kept, revoked = (str(tmp_path / name) for name in ("kept", "revoked"))
    for name in ("kept", "revoked"):
        (tmp_path / name).write_text(name)
    with (
        Sandbox.create(allow_read=[kept, revoked], client=client) as paused,
        Sandbox.create(allow_read=[revoked], client=client) as active,
    ):
        paused.files.write("note", "mine")
        paused.pause()
        client.set_namespace("default", restricted=True, read=[kept])
        until(lambda: "no longer allowed" in client.sandboxes.get(active.id).reason)
        for use in (
            lambda: paused.files.read(revoked),
            lambda: paused.snapshot("copy"),
            lambda: paused.commands.run("true"),
        ):
            with pytest.raises(Forbidden, match=revoked) as caught:
                use()
        _, *arguments = caught.value.hint.split("`")[1].split()
        view = json.loads(subprocess.check_output([PROGRAM, "--data-dir", port.data_dir, *arguments, "--json"]))
        assert view["grants"]["read"] == [kept]
        assert paused.commands.run(f"cat note {kept} {revoked}; true").stdout == "minekept"


def test_stricter_settings_apply_to_existing_sandboxes(tmp_path, hosts):
    with serve(tmp_path, hosts) as port:
        box = port.create(port.key())
    sandbox = full_id(box["E2b-Sandbox-Id"])
    with serve(tmp_path, hosts[:1]) as port, port.client() as client:
        assert port.run(box, "true")[-1] == {}
        assert client.sandboxes.get(sandbox).grants.hosts == (hosts[0],)
    with serve(tmp_path, sandbox={"minimum_isolation": "maximum"}) as port, port.client() as client:
        with pytest.raises(Forbidden, match="requires maximum"):
            client.sandboxes.resume(sandbox)
        assert client.sandboxes.end(sandbox).state == "ended"
