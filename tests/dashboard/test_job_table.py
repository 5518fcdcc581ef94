"""The list of jobs tells them apart, counts them, and gives them away as files."""

from __future__ import annotations

import csv
import datetime as dt
import io

import pytest
from playwright.sync_api import Browser, expect

from blixard.server.dashboard.filter_box import parse_filter
from blixard.server.dashboard.filters import is_named_by
from blixard.server.dashboard.pages.jobs import bulk_actions, selection_actions
from tests.dashboard.site import Site
from tests.dashboard.watching import open_tab
from tests.support.pages import COMMAND, UI, show
from tests.unit.server.api.harness import Api

CHARGE = {"kind": "function", "function": "shop:charge_card"}


async def submit_call(api: Api, name: str, *arguments: object, **spec: object) -> str:
    body = {"spec": {"name": name, "payload": CHARGE, **spec}, "jobs": [{"arguments": [arguments, {}]}]}
    answer = await api.trusted.post("/jobs", json=body)
    job: str = answer.json()["ids"][0]
    return job


async def test_rows_show_the_call_and_the_schedule(api: Api) -> None:
    await submit_call(api, "charge_card", 4717)
    await submit_call(api, "refund", 4718, queue="mail")
    schedule = {
        "spec": {"name": "backup", "payload": {"kind": "command", "argv": ["rsync", "/a b"]}},
        "timing": {"every": 3600},
    }
    await api.trusted.put("/schedules/nightly", json={"schedule": schedule})
    await api.trusted.post("/schedules/nightly/run", json={})
    text = await show(api, "jobs")
    assert "pending charge_card(4717) " in text
    assert "pending refund charge_card(4718) " in text
    assert "pending backup rsync '/a b' nightly " in text
    assert "All 3 Waiting 3 Running 0 Completed 0 Failed 0 Cancelled 0" in text
    assert "All 3 that match" in text
    assert "All 1 that match" in await show(api, "jobs?filter=queue:mail")
    assert "All 1 that match" in await show(api, "jobs?filter=name:refund")
    assert "checked" in (await api.client.get(f"{UI}jobs?ticked=1")).text


@pytest.mark.parametrize(
    ("words", "for_some", "for_all"),
    [
        ("", ["Retry", "Cancel"], ["Retry…", "Cancel…", "Move…", "Delete…"]),
        ("state:waiting", ["Cancel"], ["Cancel…", "Move…"]),
        ("state:running", ["Cancel"], ["Cancel…"]),
        ("state:failed", ["Retry"], ["Retry…", "Delete…"]),
        ("state:completed", [], ["Delete…"]),
        ("state:failed,waiting", ["Retry", "Cancel"], []),
        ("error:ValueError", ["Retry"], ["Retry…", "Delete…"]),
        ("ended:1h", ["Retry"], ["Retry…", "Delete…"]),
    ],
)
def test_only_actions_that_can_change_a_job_are_offered(words: str, for_some: list[str], for_all: list[str]) -> None:
    where = parse_filter(words, dt.datetime.now(dt.UTC))
    assert [action.title() for action in selection_actions(where)] == for_some
    assert [f"{action.title()}…" for action in bulk_actions(where)] == for_all


@pytest.mark.parametrize(
    ("name", "call", "is_told"),
    [
        ("shop.charge_card", "charge_card(4717)", True),
        ("photos.py:resize", 'resize("1.jpg")', True),
        ("report", "./report december", True),
        ("hello.py", "hello.py world", True),
        ("refund", "charge_card(4717)", False),
        ("v1.2", "2to3 x", False),
        ("backup", "rsync /backup", False),
    ],
)
def test_a_name_that_the_call_tells_is_not_repeated(name: str, call: str, is_told: bool) -> None:
    assert is_named_by(name, call) is is_told


async def test_exports_are_whole_and_no_formulas(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.server.dashboard.pages.jobs_export.MAX_LIST_JOBS", 2)
    names = ["=1+1", "+1", "-1", "@x", 'a, "b"', "plain"]
    ids = [(await api.submit(name=name, payload=COMMAND))[0] for name in names]
    answer = await api.client.get(f"{UI}jobs/all/export?as=csv")
    assert answer.headers["content-disposition"] == 'attachment; filename="jobs.csv"'
    rows = list(csv.DictReader(io.StringIO(answer.content.decode("utf-8-sig"), newline="")))
    assert [row["id"] for row in rows] == ids[::-1]
    assert [row["name"] for row in rows][::-1] == ["'=1+1", "'+1", "'-1", "'@x", 'a, "b"', "plain"]
    assert rows[0]["call"] == "true"
    found = (await api.client.get(f"{UI}jobs/all/export?as=json&filter=state:waiting")).json()
    assert [job["name"] for job in found] == names[::-1]
    assert (await api.client.get(f"{UI}jobs/all/export?as=json&filter=name:none")).json() == []
    assert (await api.client.get(f"{UI}jobs/all/export?as=xls")).status_code == 400
    assert (await api.client.get(f"{UI}jobs/all/export?filter=state:none")).status_code == 400


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
async def test_no_cell_of_an_export_is_a_formula_with_any_delimiter(api, delimiter):
    for text in ("a;=1+1;", " =1+1", 'a;"=1+1'):
        payload = {**COMMAND, "argv": ["echo", "\x1b[2J\t=1+1\n=1+1"]}
        await api.submit(name=text, queue=text, tags=[text], payload=payload)
    exported = (await api.client.get(f"{UI}jobs/all/export?as=csv")).text
    assert exported.startswith('\ufeff"id","name",')
    assert "\x1b" not in exported
    cells = [cell for row in csv.reader(io.StringIO(exported, newline=""), delimiter=delimiter) for cell in row]
    assert not [cell for cell in cells if cell.lstrip().startswith("=")]


async def test_the_filter_suggests_words_and_values(api: Api) -> None:
    for name in ("resize", "report", "report", "my job", "import"):
        await api.submit(name=name, queue=f"{name[0]}-queue", tags=["nightly"])

    async def suggest(text: str) -> list[str]:
        found: list[str] = (await api.client.get(f"{UI}jobs/all/suggest", params={"filter": text})).json()
        return found

    assert await suggest("state:f") == ["state:failed"]
    assert await suggest("state:failed name:re") == ["state:failed name:report", "state:failed name:resize"]
    assert await suggest("name:my") == ['name:"my job"']
    assert await suggest("name:") == ["name:import", 'name:"my job"', "name:report", "name:resize"]
    assert await suggest("queue:r") == ["queue:r-queue"]
    assert await suggest("tag:") == ["tag:nightly"]
    assert await suggest("ended:") == ["ended:1h", "ended:24h", "ended:7d"]
    assert await suggest("t") == ["tag:"]
    assert await suggest("im") == ["name:import"]
    assert await suggest("x:") == []


def test_all_rows_are_selected_at_once(browser: Browser, site: Site) -> None:
    jobs = site.submit("ticked", 3)
    with open_tab(browser, site.url, start="") as page:
        page.goto("/ui/jobs?filter=name:ticked")
        page.get_by_label("Select all").check()
        expect(page.locator("#ticked")).to_have_text("3 selected")
        page.get_by_label("Select ticked").first.uncheck()
        expect(page.locator("#ticked")).to_have_text("2 selected")
        bar = page.locator(".stays")
        expect(bar).to_be_in_viewport()
        bar.get_by_role("button", name="Cancel selected…").click()
        page.get_by_role("button", name="Cancel", exact=True).click()
        expect(page.locator(".said")).to_have_text("2 jobs cancelled.")
        page.locator("#filter").press("End")
        page.locator("#filter").press_sequentially(" state:ca")
        expect(page.locator("#filter-words option")).to_have_count(1)
        expect(page.locator("#filter-words option")).to_have_attribute("value", "name:ticked state:cancelled")
    assert sorted(site.state(job) for job in jobs) == ["cancelled", "cancelled", "pending"]
