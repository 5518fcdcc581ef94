"""What carries a guest's connections ends with its machine."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from blixard.domain.network.host import parse_host
from blixard.errors import MachineLost
from blixard.execution.vm.agent_link import AgentLink
from blixard.execution.vm.backend.relay import Relay


class LostLink:
    def open(self, order: object, listener: object) -> None:
        raise MachineLost("its machine is gone")


async def test_on_a_machine_that_is_lost_nothing_is_left_behind() -> None:
    before = asyncio.all_tasks()
    with pytest.raises(MachineLost):
        Relay(cast("AgentLink", LostLink()), [parse_host("a.example:80")], print)
    assert asyncio.all_tasks() == before
