"""What a revoked token is reported to have left behind."""

import pytest

from blixard.core.storage.database import Statement
from blixard.protocol.route import NAMESPACE_HEADER
from tests.unit.server.api.harness import SPEC

DATA = {NAMESPACE_HEADER: "data"}
FUNCTION = {"name": "shop.add", "payload": {"kind": "function", "function": "shop:add"}}
REQUESTS = {
    "group": ("POST", "/members", {"kind": "group", "name": "same", "role": "viewer"}),
    "schedule": ("PUT", "/schedules/same", {"schedule": {"spec": SPEC, "timing": {"every": 3600}}}),
    "trigger": ("PUT", "/triggers/same", {"trigger": {"source": "github", "events": ["push"], "spec": SPEC}}),
    "webhook": ("POST", "/webhooks", {"name": "same", "url": "http://127.0.0.1/hook"}),
    "secret": ("PUT", "/secrets/same", {"value": "long enough"}),
    "app": ("PUT", "/apps/same", {"functions": [{"spec": FUNCTION}]}),
}


async def create(api, kind, headers):
    method, path, body = REQUESTS[kind]
    response = await api.trusted.request(method, path, json=body, headers=headers)
    assert response.is_success, response.text


async def list_creations(api, headers, namespace=None):
    token = (await api.client.get("/whoami", headers=headers)).json()["token"]
    return [each for each in await api.plane.tokens.list_creations(token, namespace) if each.kind != "token"]


@pytest.fixture
async def leaked(api):
    api.plane.webhooks._allow_private = True  # Nothing is sent, since no maintenance runs.
    await api.trusted.put("/namespaces/data")
    return await api.token("admin")


@pytest.mark.parametrize("kind", REQUESTS)
async def test_creations_exclude_namesakes(api, leaked, kind):
    await create(api, kind, leaked)
    await create(api, kind, DATA)
    for other in sorted(REQUESTS.keys() - {kind}):
        await create(api, other, {})
    assert [(each.kind, each.namespace) for each in await list_creations(api, leaked)] == [(kind, "default")]
    assert await list_creations(api, leaked, "data") == []


async def test_creations_exclude_what_was_created_again_later(api, leaked):
    for kind in REQUESTS:
        await create(api, kind, leaked)
    assert len(await list_creations(api, leaked)) == len(REQUESTS)
    columns = dict.fromkeys(["schedules", "triggers", "webhooks", "secrets"], "created_at")
    for table, column in (columns | {"members": "added_at", "functions": "deployed_at"}).items():
        await api.plane.database.write(Statement("later", f"UPDATE {table} SET {column} = {column} + 3600000000"), {})
    assert await list_creations(api, leaked) == []


async def test_a_created_schedule_counts_only_its_unfinished_jobs(api, leaked):
    await create(api, "schedule", leaked)
    await create(api, "schedule", DATA)
    await api.trusted.put("/schedules/other", json=REQUESTS["schedule"][2])
    for name, headers in (("same", {}), ("same", DATA), ("other", {})):
        (await api.trusted.post(f"/schedules/{name}/run", json={}, headers=headers)).raise_for_status()
    assert [each.unfinished_jobs for each in await list_creations(api, leaked)] == [1]
