"""A page of results keeps its length, although it is read and sent in slices."""

import msgspec
import pytest

from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.errors import StoreUnavailable
from tests.conformance.services.worker import ScriptedWorker
from tests.unit.server.api.harness import SPEC


@pytest.fixture
async def batch(api, monkeypatch):
    """Return the path of a finished map with five results, of which two fill a slice."""
    monkeypatch.setattr("blixard.core.storage.repositories.batches.MAX_SLICE_BYTES", 15)
    opened = await api.client.post("/batches", json={"name": "map", "identity": "a" * 64, "total": 5})
    batch_id = opened.json()["id"]
    await api.client.post("/jobs", json={"spec": SPEC, "batch": batch_id, "first_index": 0, "jobs": [{}] * 5})
    worker = ScriptedWorker(api.plane, "session_1")
    await worker.register()
    for index in range(5):
        outcome = Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(b'"value %d"' % index))
        await worker.finish(await worker.claim_one(), outcome)
    return f"/batches/{batch_id}"


@pytest.mark.parametrize("limit", [2, 3, 4, 5, 1000])
async def test_slices_do_not_change_a_page(api, batch, monkeypatch, limit):
    sliced = await api.client.get(f"{batch}/results?limit={limit}")
    monkeypatch.setattr("blixard.core.storage.repositories.batches.MAX_SLICE_BYTES", 1000)
    whole = await api.client.get(f"{batch}/results?limit={limit}")
    assert sliced.content == whole.content
    assert len(sliced.json()["results"]) == min(limit, 5)
    assert ("content-length" in sliced.headers) == (limit == 2)


async def test_an_error_ends_the_page_early(api, batch, monkeypatch):
    read = api.plane.queries.batch_results

    async def read_only_first(*args, after, **options):
        if after:
            raise StoreUnavailable("no leader")
        return await read(*args, **options)

    monkeypatch.setattr(api.plane.queries, "batch_results", read_only_first)
    page = (await api.client.get(f"{batch}/results")).json()
    assert (len(page["results"]), page["done"]) == (2, False)
    assert (await api.client.get(f"{batch}/results?after={page['position']}")).status_code == 503


async def test_the_dashboard_shows_all_slices(api, batch):
    assert "value 4" in (await api.client.get(f"http://127.0.0.1:3020/ui{batch}")).text
