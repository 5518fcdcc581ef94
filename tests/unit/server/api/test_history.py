"""How current the history is when it is requested from a server."""

from __future__ import annotations

import asyncio

import pytest

from blixard.core.operations import system
from blixard.errors import StoreFull


async def count_submitted(api):
    response = await api.trusted.get("/history")
    assert response.status_code == 200, response.text
    return response.json()["total"].get("submitted", 0)


async def test_the_history_includes_the_newest_jobs(api):
    for expected in (1, 2):
        await api.submit()
        assert await count_submitted(api) == expected


async def disk_is_full(*_):
    raise StoreFull("the disk is full")


async def store_is_locked(*_):
    await asyncio.Event().wait()


@pytest.mark.parametrize("write", [disk_is_full, store_is_locked])
async def test_the_stored_history_is_returned_if_it_cannot_be_updated(api, monkeypatch, write):
    await api.submit()
    assert await count_submitted(api) == 1
    await api.submit()
    with monkeypatch.context() as patch:
        patch.setattr(system, "HISTORY_UPDATE_TIMEOUT", 0.05)
        patch.setattr(api.plane.database, "transaction", write)
        assert await count_submitted(api) == 1
    assert await count_submitted(api) == 2


async def test_a_cluster_node_returns_the_history_of_its_replica_without_writing(api, monkeypatch):
    await api.submit()
    monkeypatch.setattr(api.plane.database, "staleness", lambda: 3.0)
    assert await count_submitted(api) == 0
