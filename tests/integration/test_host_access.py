"""No token reaches another namespace's data through a sandbox, an agent or a worker on the server's host."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys

import httpx
import pytest

from blixard import Sandbox
from blixard.domain.grants import Grants
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.errors import Forbidden
from blixard.protocol.jobs import NewJob, SubmitRequest
from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.ports import hold_ports
from tests.support.fleet import Program, connect
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.sandboxed
OWNERS_ONLY = "only an owner"


class Server:
    def __init__(self, directory, stack):
        self.directory, self.stack, self.data_dir = directory, stack, directory / "server"
        self.owner_token = self.run("-q", "token", "create", "ops", "--role", "owner").stdout.strip()
        port = stack.enter_context(hold_ports())
        self.url = f"http://127.0.0.1:{port}"
        self.start(Program(self.data_dir, "serve", "--no-worker", "--port", str(port), ready="listening on"))
        self.owner = self.connect(self.owner_token)
        self.owner.add_namespace("team")

    def run(self, *arguments):
        command = [sys.executable, "-m", "blixard", "--data-dir", self.data_dir, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE)

    def start(self, program):
        self.stack.callback(program.stop)
        return program.start()

    def connect(self, token, **options):
        return self.stack.enter_context(connect(self.url, token=token, **options))

    def create_token(self, namespace, *scopes):
        owner = self.connect(self.owner_token, namespace=namespace)
        return owner.create_token(CreateTokenRequest(name=scopes[0], scopes=scopes)).secret

    def add_worker(self, name, token, **variables):
        arguments = "worker", "--server", self.url, "--name", name
        env = {"BLIXARD_TOKEN": token, **variables}
        return self.start(Program(self.directory / name, *arguments, ready="opened session", env=env))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Server(tmp_path_factory.mktemp("teams"), stack)


@pytest.fixture(scope="module")
def editor_token(server):
    return server.create_token("default", Scope.SUBMIT, Scope.READ)


def submit(client, isolation):
    spec = JobSpec(
        name="true", payload=CommandPayload(argv=("true",)), requirements=JobRequirements(isolation=isolation)
    )
    return client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob()])).ids[0]


def test_only_an_owner_uses_a_sandbox_with_an_unlisted_path(server, editor_token, tmp_path):
    (file := tmp_path / "private").write_text("marker")
    editor = server.connect(editor_token)
    with pytest.raises(Forbidden, match=OWNERS_ONLY):
        Sandbox.create(client=editor, allow_read=[tmp_path])
    with Sandbox.create(client=editor) as own:
        assert own.commands.run("echo hello").stdout == "hello\n"
        with pytest.raises(Forbidden, match=OWNERS_ONLY):
            editor.sandboxes.extend(own.id, grants=Grants(read=(str(tmp_path),)))
    with Sandbox.create(client=server.owner, name="granted", allow_read=[tmp_path]) as granted:
        assert granted.commands.run(f"cat {file}").stdout == "marker"
        borrowed = Sandbox.connect("granted", client=editor)
        for use in (
            lambda: borrowed.commands.run(f"cat {file}"),
            lambda: borrowed.files.read(str(file)),
            lambda: borrowed.run_code("1"),
            lambda: editor.sandboxes.fork("granted"),
            lambda: editor.sandboxes.snapshot("granted", "copy"),
            lambda: editor.sandboxes.link_port("granted", 8000),
            lambda: editor.sandboxes.extend("granted", grants=Grants()),
        ):
            with pytest.raises(Forbidden, match=OWNERS_ONLY):
                use()
        headers = {"Authorization": f"Bearer {editor_token}"}
        with httpx.Client(base_url=server.url, headers=headers, trust_env=False, timeout=PATIENCE) as http:
            assert OWNERS_ONLY in http.post("/api/v1/sandboxes/granted/ports/8000/connection").text
            assert http.get("/ui/sandboxes/granted").is_success
        editor.sandboxes.extend("granted", keep=3600)
        server.owner.set_namespace("default", read=(str(tmp_path),))
        assert borrowed.commands.run(f"cat {file}").stdout == "marker"


def test_a_teams_worker_on_the_servers_host_applies_the_teams_restrictions(server):
    server.add_worker("teams-own", server.create_token("team", Scope.WORKER))
    editor = server.connect(server.create_token("team", Scope.SUBMIT, Scope.READ))
    with pytest.raises(Forbidden, match="cannot open the server's data"):
        submit(editor, Isolation.MINIMAL)
    job = submit(editor, Isolation.STANDARD)
    until(lambda: editor.job(job).state == "completed")


def test_a_worker_leaves_jobs_below_its_own_minimum_to_others(server):
    server.add_worker("strict", server.owner_token, BLIXARD_SANDBOX__MINIMUM_ISOLATION="standard")
    weak, strong = (submit(server.owner, level) for level in (Isolation.MINIMAL, Isolation.STANDARD))
    until(lambda: server.owner.job(strong).state == "completed")
    assert server.owner.job(weak).state == "pending"
    assert "minimum_isolation is standard" in server.run("why", weak).stdout
    server.add_worker("lenient", server.owner_token)
    until(lambda: server.owner.job(weak).state == "completed")


def test_an_apps_worker_does_not_start_above_its_minimum(server, tmp_path):
    (tmp_path / "shop.py").write_text("import blixard\napp = blixard.App('shop', installed=True)\n")
    command = [sys.executable, "-m", "blixard", "--data-dir", tmp_path / "data", "worker", "--app", "shop:app"]
    env = os.environ | {
        "BLIXARD_SERVER": server.url,
        "BLIXARD_TOKEN": server.owner_token,
        "BLIXARD_SANDBOX__MINIMUM_ISOLATION": "standard",
    }
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False, timeout=PATIENCE)
    assert done.returncode != 0
    assert "runs its jobs without a sandbox" in done.stderr


def test_a_port_link_ends_when_its_creator_may_no_longer_use_the_sandbox(server, editor_token, tmp_path):
    with Sandbox.create(client=server.owner) as sandbox:
        link = httpx.URL(server.connect(editor_token).sandboxes.link_port(sandbox.id, 8000).url)
        server.owner.sandboxes.extend(sandbox.id, grants=Grants(read=(str(tmp_path),)))
        url, headers = link.copy_with(host="127.0.0.1"), {"Host": link.netloc.decode()}
        assert OWNERS_ONLY in httpx.get(url, headers=headers, trust_env=False, timeout=PATIENCE).text
