"""The hint for a job that fills its private directories."""

import msgspec
import pytest

from .conftest import started

SANDBOXES = ("sandbox-script", "sandbox-command", "sandbox-warm", "sandbox-fork", "wasm-standard", "microvm-command")
DISK_MB = 8
FILL = """
import os
try:
    with open('big', 'wb', buffering=0) as file:
        while file.tell() < 64 << 20:
            file.write(bytes(1 << 20))
except OSError:
    os.truncate('big', os.path.getsize('big') - 20_000)
    os._exit(3)
"""
pytestmark = pytest.mark.every_level


@pytest.mark.only_on(*SANDBOXES)
async def test_a_silent_failure_on_a_full_disk_names_the_limit(harness, root, settings):
    async with started(harness, root, msgspec.structs.replace(settings, disk_mb=DISK_MB)) as rig:
        outcome, _ = await rig.run(rig.program(FILL, memory_mb=400))
        assert "directories are full: the worker's sandbox.disk" in outcome.error.hint
        outcome, _ = await rig.run(rig.program("import os; os._exit(3)"))
        assert "sandbox.disk" not in (outcome.error.hint or "")
