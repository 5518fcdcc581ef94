"""Persistent sandboxes in images, with packages from pypiserver on loopback."""

import functools
import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from blixard import Client, Image, Sandbox, errors
from blixard.cli.shell.job_sandbox import create_job_sandbox
from blixard.client.opening import open_client
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.protocol.boxes import SandboxState
from tests.counterparts.base_rig import busybox_base
from tests.counterparts.index_rig import make_sdist, make_wheel, pypiserver
from tests.integration.serve_rig import running
from tests.integration.terminal_rig import PROGRAM
from tests.support.mcp_agent import Agent
from tests.waiting import until


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("sandboxes")


@pytest.fixture(scope="module")
def client(home):
    (home / "packages").mkdir()
    make_wheel(home / "packages", "tool", "1.0", scripts="tool = tool:main")
    make_sdist(home / "packages", "endless", "import time; time.sleep(600)")
    with (
        pypiserver(home / "packages") as index,
        running(home / "data", worker=True, others={"images": {"index": index}}),
        Client(lambda: open_client(data_dir=home / "data")) as client,
    ):
        yield client


def test_commands_and_contexts_use_the_image_also_after_a_pause_and_a_rebuild(client, home):
    (home / "requirements.txt").write_text("tool==1.0\n")
    image, files = Image(lock=home / "requirements.txt"), {"lib/own.py": "", "lib/msgspec.py": "raise SystemExit"}
    with Sandbox.create(image=image, env={"PYTHONPATH": "/work/lib"}, files=files, client=client) as box:
        assert box.commands.run("tool").stdout == "1.0\n"
        assert box.run_code("import own, tool; tool.VERSION").text == "'1.0'"
        assert box.run_code("import pytest").error.name == "ModuleNotFoundError"
        assert box.run_code("import time; time.sleep(60)", timeout=0.2).error
        assert box.run_code("tool.VERSION").text == "'1.0'"
        box.pause()
        shutil.rmtree(home / "data/images")
        for blob in (home / "data/blobs").rglob(f"*{box.info().image.lock[4:]}"):
            blob.unlink()
        assert box.commands.run("tool").stdout == "1.0\n"
        with box.fork() as fork:
            assert fork.run_code("import own, tool; tool.VERSION").text == "'1.0'"


def test_the_command_line_and_agents_use_flags_snapshots_and_forks(client, home):
    def run(*words):
        return subprocess.check_output([PROGRAM, "--data-dir", home / "data", "sandbox", *words], text=True)

    run("create", "lab", "--with", "tool")
    client.sandboxes.write("lab", "notes", b"kept\n")
    assert json.loads(run("snapshot", "lab", "science", "--json"))["names"] == ["science"]
    fork = Sandbox.connect(run("fork", "lab", "copy").strip(), client=client)
    assert fork.commands.run("tool; cat notes").stdout == "1.0\nkept\n"
    Sandbox.create("agent.plain", client=client)
    agent = Agent(home, "--image", "science", environment=dict(os.environ))
    try:
        assert "1.0\nkept" in agent.use("run_command", command="tool; cat notes")[0]
        refusal = agent.ask("tools/call", name="run_command", arguments={"command": "tool", "sandbox": "plain"})
        assert "not created with the image science" in str(refusal)
    finally:
        agent.close()


def test_a_sandbox_from_a_job_has_its_image(client):
    job = client.submit(JobSpec(name="job", payload=CommandPayload(argv=("tool",)), image=Image(packages=["tool"])))
    view = client.call(lambda client: create_job_sandbox(client, job, "debug", 60, 60))
    assert Sandbox(client, view).commands.run("tool").stdout == "1.0\n"


def test_a_fork_of_an_empty_image_does_not_get_the_packages_of_the_host(client):
    with Sandbox.create(image=Image(), client=client) as box, box.fork() as fork:
        assert fork.run_code("import pytest").error.name == "ModuleNotFoundError"


def test_a_failed_build_leaves_no_sandbox(client):
    with pytest.raises(errors.ImageBuildFailed, match="missing"):
        Sandbox.create("failed", image=Image(packages=["missing"]), client=client)
    with pytest.raises(errors.SandboxNotFound):
        client.sandboxes.get("failed")


def test_a_base_without_python_has_commands_files_and_forks(client):
    with Sandbox.create(image=Image(base=busybox_base()), files={"old/file": "one"}, client=client) as box:
        with pytest.raises(errors.InvalidRequest, match="the image has no Python"):
            box.run_code("1")
        with box.fork() as fork:
            assert fork.commands.run("busybox cat old/file; test ! -e /usr/bin/python3", check=True).stdout == "one"
            fork.files.remove("old")
            assert fork.files.list() == []


def test_a_sandbox_reports_its_build_and_can_be_deleted_during_it(client):
    """This is last, because the build outlives the sandbox."""
    with ThreadPoolExecutor() as pool:
        creating = pool.submit(Sandbox.create, "slow", image=Image(packages=["endless"]), client=client)
        pending = functools.partial(client.sandboxes.list, states=[SandboxState.PENDING])
        until(lambda: any(view.reason.startswith("building its image (") for view in pending()))
        client.sandboxes.end("slow")
        assert isinstance(creating.exception(), errors.SandboxEnded)
