"""Errors of a snapshot's migration."""

from unittest.mock import AsyncMock

import pytest

from blixard.errors import MachineLost
from blixard.execution.vm.hypervisor.qemu import _migrate_into


async def test_a_vm_that_is_lost_during_a_snapshot_raises_a_plain_error():
    machine, copy = AsyncMock(has_exited=True), AsyncMock()
    machine.send.side_effect = MachineLost("destroyed")
    with pytest.raises(MachineLost, match="destroyed"):
        await _migrate_into(machine, copy, incoming=-1, outgoing=-1)
