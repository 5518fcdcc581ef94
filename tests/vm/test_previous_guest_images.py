"""Guest images that the previous release built still boot, although the virtual hardware has changed."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support import previous_release
from tests.vm.leaser import CACHE, default_image, share_finding


@pytest.mark.release
@pytest.mark.timeout(900)
def test_an_image_boots_by_digest_and_by_name(tmp_path):
    default_image()
    shutil.copytree(CACHE / "images/parts", tmp_path / "vm/images/parts")  # Saves the download if they fit.
    share_finding(tmp_path / "vm")
    environment = os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(tmp_path), "BLIXARD_VM__DEFAULT_MEMORY": "256MiB"}

    def run(*command):
        return subprocess.check_output(command, env=environment, cwd=tmp_path, text=True).split()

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
