"""Guest images and paused sandboxes of earlier releases still start, although the guest has changed."""

import os
import shutil
import subprocess
import sys

import pytest

from blixard.system.locks import is_free
from tests.support import previous_release
from tests.vm.leaser import CACHE, default_image, share_finding
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


@pytest.fixture
def environment(tmp_path):
    default_image()
    shutil.copytree(CACHE / "images/parts", tmp_path / "vm/images/parts")  # Saves the download if they fit.
    share_finding(tmp_path / "vm")
    return os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(tmp_path), "BLIXARD_VM__DEFAULT_MEMORY": "256MiB"}


@pytest.fixture
def run(environment, tmp_path):
    return lambda *command: subprocess.check_output(command, env=environment, cwd=tmp_path, text=True).split()


def test_a_sandbox_that_the_previous_release_paused_starts_from_its_files(run, environment, tmp_path):
    environment["BLIXARD_SANDBOX__LINGER"] = "0"
    old, new = (previous_release.blixard(), "sandbox"), (sys.executable, "-m", "blixard", "sandbox")
    run(*old, "create", "box", "--isolation", "maximum")
    run(*old, "exec", "box", "--", "sh", "-c", "echo disk > /etc/note; echo memory > /run/note")
    run(*old, "pause", "box")
    assert list(tmp_path.glob("boxes/*/vm/memory"))
    until(lambda: is_free(tmp_path / "boxes/host.lock"), "the old host's exit")
    assert run(*new, "exec", "box", "--", "sh", "-c", "cat /etc/note /run/note; true") == ["disk"]
    run(*new, "delete", "box")


def test_an_image_boots_by_digest_and_by_name(run, environment, tmp_path):
    name, digest = run(previous_release.blixard("0.3.0"), "image", "build", "old")
    for image in (digest, name):
        options = "--isolation", "maximum", "--image", image
        assert run(sys.executable, "-m", "blixard", "run", *options, "--", "id", "-un") == ["job"]
    sandbox = sys.executable, "-m", "blixard", "sandbox"
    environment |= {"BLIXARD_VM__IMAGE": digest, "BLIXARD_SANDBOX__LINGER": "0"}
    refused = subprocess.run([*sandbox, "create", "box", *options], env=environment, capture_output=True, check=False)
    assert b"vm.image" in refused.stderr
    run(*sandbox, "create", "box", "--isolation", "maximum")
    assert run(*sandbox, "exec", "box", "--", "id", "-un") == ["root"]
    run(*sandbox, "delete", "box")
