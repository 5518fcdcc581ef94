"""Pages say what happened, what will happen, and what else to try."""

import datetime as dt
import re

import pytest

from blixard.protocol.transport.problems import Problem
from blixard.protocol.webhooks import DeliveryView
from blixard.server.dashboard.forms.wording import reword
from tests.dashboard.full_store import open_full_store
from tests.support.pages import UI, show


@pytest.fixture
async def store(tmp_path):
    async with open_full_store(tmp_path) as opened:
        yield opened


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("choose another name, or pass --replace", "choose another name"),
        ("pass --replace to use the current versions", None),
        ("pass --force; or wait (MAX_WAIT)", "wait"),
        ("run `blixard retry --new-code; ls` or wait", "run `blixard retry --new-code; ls` or wait"),
    ],
)
def test_a_hint_names_no_flag_without_its_command(hint, expected):
    problem = reword(Problem(type="", title="", status=400, detail="too long (MAX_LENGTH)", code="", hint=hint))
    assert (problem.detail, problem.hint) == ("too long", expected)


@pytest.mark.parametrize(
    ("text", "proposal"),
    [
        ("contains:Jane Doe", "contains:'Jane Doe'"),
        ("state:waiting contains:Jane M Doe", "state:waiting contains:'Jane M Doe'"),
        ("my job", "name:'my job'"),
        ("price", "name:shop.price"),
        ("name:Price state:waiting", "name:shop.price state:waiting"),
        ("map_tile", "name:map_tiles"),
    ],
)
async def test_a_filter_that_finds_nothing_proposes_one_that_does(api, text, proposal):
    for name in ("shop.price", "map_tiles", "my job"):
        spec = {"name": name, "payload": {"kind": "command", "argv": ["true"]}}
        await api.trusted.post("/jobs", json={"spec": spec, "jobs": [{"arguments": ["Jane Doe", "Jane M Doe"]}]})
    assert f"Did you mean {proposal} ?" in await show(api, f"jobs?filter={text}")
    assert 'id="row-job_' in (await api.client.get(f"{UI}jobs", params={"filter": proposal})).text


async def test_a_name_that_starts_like_an_id_is_a_name_and_a_batch_has_its_page(api):
    (job,) = await api.submit(name="map_tiles")
    assert job in (await api.client.get(f"{UI}jobs?filter=map_tiles")).text
    batch = (await api.trusted.post("/batches", json={"name": "many", "identity": "0" * 64, "total": 2})).json()["id"]
    assert (await api.client.get(f"{UI}jobs?filter={batch}")).headers["location"] == f"./batches/{batch}"


async def test_what_does_not_work_is_marked(store):
    user = await store.log_in("admin")
    await store.ask("POST", "/tokens", {"name": "brief", "scopes": ["read"], "expires_in": 60})
    store.api.plane.database._connections[0].execute("UPDATE tokens SET expires_at = 1 WHERE name = 'brief'")
    page = (await user.open("settings")).response.text
    assert re.findall(r'class="is-failed">(expired|Stopped)', page) == ["expired", "Stopped"]


async def test_a_paused_sandbox_is_resumed_only_on_request(store):
    user, paused = await store.log_in("editor"), store.values["sandbox"][-1]
    for address in ("files", "file?path=notes.txt"):
        page = await user.open(f"sandboxes/{paused}/{address}")
        assert "it must be resumed" in page.text
        assert (await store.ask("GET", f"/sandboxes/{paused}"))["state"] == "paused"
    assert "notes.txt" in (await user.submit(page.form("/resume"))).text
    assert "running commands and Python sessions will be killed" in (await user.open(f"sandboxes/{paused}")).text


async def test_a_failed_test_of_a_webhook_looks_like_a_failure(store, monkeypatch):
    async def answer_500(*_, **__):
        return DeliveryView(message="m", attempt=1, at=dt.datetime.now(dt.UTC), status=500, error=None, seconds=0)

    user = await store.log_in("admin")
    good = await user.submit((await user.open("settings")).form("/test"))
    monkeypatch.setattr(store.api.plane.webhooks, "test", answer_500)
    bad = await user.submit(good.form("/test"))
    assert ['class="said problem"' in page.response.text for page in (good, bad)] == [False, True]
    assert "The test failed. The receiver responded with status 500." in bad.text


async def test_events_propose_a_name_that_has_some(api):
    await api.submit(name="shop.map_tiles")
    assert "Did you mean shop.map_tiles ?" in await show(api, "events?name=map_tiles")
    page = await api.client.get(f"{UI}events?name=map_tiles&type=submitted")
    assert "events?type=submitted&amp;name=shop.map_tiles" in page.text
    assert "Did you mean" not in await show(api, "events?name=shop.map_tiles&type=failed")


@pytest.mark.parametrize("text", ["-1", "0", "1.5", "10000000000"])
async def test_a_wrong_concurrency_is_answered_with_its_range(store, text):
    user = await store.log_in("admin")
    form = next(form for form in (await user.open("queues")).forms if "concurrency" in form.fields)
    assert "between 1 and 1000000" in (await user.submit(form, concurrency=text)).text
