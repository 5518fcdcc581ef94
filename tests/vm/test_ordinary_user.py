"""VM sandboxes need no root on the host."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.microvm import vm_settings

UID = 4321 if os.geteuid() == 0 else None


@pytest.mark.release
@pytest.mark.timeout(600)
def test_a_sandbox_survives_pauses_a_fork_and_a_crash():
    with tempfile.TemporaryDirectory() as name:
        command = [sys.executable]
        if UID is not None:
            os.chown(name, UID, UID)
            command += ["-m", "tests.integration.ordinary_user", str(UID)]
        settings = {f"vm__{key}": value for key, value in vm_settings(Path(name, "vm"), UID).items()}
        settings |= {"storage__data_dir": f"{name}/data", "sandbox__disk": "64MiB", "sandbox__linger": 0}
        variables = [f"BLIXARD_{key.upper()}={value}" for key, value in settings.items()]
        subprocess.run([*command, "-m", "tests.vm.sandbox_checks", *variables], check=True)
