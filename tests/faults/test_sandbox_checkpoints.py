"""Checkpoints together with quotas, backups and the dashboard."""

import shutil
import signal
import subprocess

import pytest

from blixard import Sandbox, errors
from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.integration.terminal_rig import PROGRAM
from tests.support import own_user
from tests.support.fleet import served_fleet

pytestmark = [pytest.mark.timeout(300), pytest.mark.release]


@pytest.fixture
def fleet(tmp_path):
    with served_fleet(tmp_path) as fleet:
        fleet.add_worker("one")
        yield fleet


def test_the_storage_quota_prevents_copies_but_not_pauses(fleet):
    box = Sandbox.create(client=fleet.client)
    box.commands.run("head -c 3000000 /dev/urandom > large")
    box.pause()
    fleet.client.set_quota("default", storage_mb=1)
    for copy in (box.fork, lambda: box.snapshot("copy")):
        with pytest.raises(errors.QuotaExceeded) as raised:
            copy()
        assert "delete sandboxes" in raised.value.hint
    box.commands.run("rm large")
    box.pause()
    fleet.client.set_quota("default", storage_mb=2)
    box.snapshot("copy")


def test_a_stranded_sandbox_offers_only_what_works(fleet):
    box = Sandbox.create(client=fleet.client)
    token = fleet.client.create_token(CreateTokenRequest(name="person", scopes=(Scope.ADMIN,))).secret
    with own_user.client(base_url=f"{fleet.url}/ui/", headers={"Origin": fleet.url}) as browser:
        browser.post("login", data={"token": token})
        before = browser.get(f"sandboxes/{box.id}").text
        fleet.lose(fleet.holder(box))
        after = browser.get(f"sandboxes/{box.id}").text
    assert [(text in before, text in after) for text in (">Files<", "sandbox exec")] == [(True, False)] * 2
    assert "--rollback</code>" in after


def test_a_copy_from_before_a_restore_is_not_reused(fleet, tmp_path):
    (one,), server = fleet.workers, fleet.server
    box = Sandbox.create(client=fleet.client, files={"file": "old"})
    one.stop(signal.SIGTERM)
    subprocess.check_call([PROGRAM, "--data-dir", server.data_dir, "backup", tmp_path / "backup"])
    two = fleet.add_worker("two")
    assert box.resume().worker == "two"
    two.stop(signal.SIGTERM)
    server.stop()
    shutil.rmtree(server.data_dir)
    subprocess.check_call([PROGRAM, "--data-dir", server.data_dir, "restore", tmp_path / "backup"])
    server.start()
    one.start()
    box.files.write("file", "new")
    one.stop(signal.SIGTERM)
    two.start()
    assert box.files.read("file") == "new"
