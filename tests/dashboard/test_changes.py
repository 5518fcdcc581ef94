"""What buttons and forms do, as the API then tells it."""

from __future__ import annotations

import html
import json
import re

import httpx
import pytest

from blixard.core.services.jobs import bulk
from tests.unit.server.api.harness import Api

UI = "http://127.0.0.1:3020/ui/"


async def push(api: Api, place: str, **fields: object) -> httpx.Response:
    """Send a form, and return the page that follows."""
    answer = await api.client.post(UI + place, data=fields, headers={"Sec-Fetch-Site": "same-origin"})
    assert answer.status_code in {200, 303}, answer.text
    if answer.status_code == 200:
        return answer
    following = await api.client.get(str(httpx.URL(UI + place).join(answer.headers["location"])))
    assert following.status_code == 200, following.text
    return following


async def state(api: Api, job: str) -> str:
    found: str = (await api.client.get(f"/jobs/{job}")).json()["state"]
    return found


async def test_a_job_is_cancelled_retried_copied_and_changed(api: Api) -> None:
    (job,) = await api.submit(payload={"kind": "function", "function": "shop:price"})
    assert "Job cancelled." in (await push(api, f"jobs/{job}/cancel")).text
    assert await state(api, job) == "cancelled"
    await push(api, f"jobs/{job}/retry")
    assert await state(api, job) == "pending"
    assert "New job submitted." in (await push(api, f"jobs/{job}/rerun")).text

    await push(api, f"jobs/{job}/change", arguments='[[9007199254740993, "ä"], {}]', priority="3")

    newest = (await api.client.get("/jobs?limit=1")).json()["jobs"][0]["id"]
    detail = (await api.client.get(f"/jobs/{newest}")).json()
    assert (detail["arguments"], detail["priority"]) == ([[9007199254740993, "ä"], {}], 3)


async def test_sequence_is_linked_and_kept_by_an_edit(api):
    key = "account:<7> a"
    spec = {"name": "ship", "payload": {"kind": "command", "argv": ["true"]}}
    answer = await api.trusted.post("/jobs", json={"spec": spec, "jobs": [{"sequence": key}, {}]})
    ordered, plain = answer.json()["ids"]
    await push(api, f"jobs/{ordered}/change", arguments="[]", priority="0")
    edited = (await api.client.get("/jobs?limit=1")).json()["jobs"][0]
    assert (edited["sequence"], edited["state"]) == (key, "blocked")
    page = (await api.client.get(f"{UI}jobs/{edited['id']}")).text
    link = re.search(r'<dt>Sequence</dt><dd><a href="../([^"]+)"><bdi>account:&lt;7&gt; a<', page)
    listing = (await api.client.get(UI + link[1])).text
    assert [job in listing for job in (ordered, edited["id"], plain)] == [True, True, False]


async def test_polling_the_log_keeps_the_flash_message(api):
    (job,) = await api.submit()
    await api.client.post(f"{UI}jobs/{job}/cancel", data={"filter": ""}, headers={"Sec-Fetch-Site": "same-origin"})
    lines = await api.client.get(f"{UI}jobs/{job}/log/lines?from=0")
    assert lines.status_code == 200
    assert "Job cancelled." in (await api.client.get(f"{UI}jobs/{job}")).text
    assert "Job cancelled." not in (await api.client.get(f"{UI}jobs/{job}")).text


async def test_the_form_to_change_a_job_begins_with_what_the_job_has(api: Api) -> None:
    spec = {"name": "x", "payload": {"kind": "command", "argv": ["true"]}}
    answer = await api.trusted.post("/jobs", json={"spec": spec, "jobs": [{"arguments": [7], "priority": 5}]})
    page = (await api.client.get(f"{UI}jobs/{answer.json()['ids'][0]}/change")).text
    assert re.search(r'name="priority"[^>]* value="5"', page)


async def test_selected_jobs_and_all_that_match_are_changed(api: Api) -> None:
    first, second, third = await api.submit(3)
    (other,) = await api.submit(name="other")
    said = await push(api, "jobs/all", action="cancel", ids=f"{second} {first}", selected="1", filter="")
    assert "2 jobs cancelled." in said.text
    assert [await state(api, job) for job in (first, second, third)] == ["cancelled", "cancelled", "pending"]
    preview = await api.client.get(f"{UI}jobs/all?action=retry&filter=name:greet+state:cancelled")
    assert "<b>2</b> jobs will be retried" in preview.text

    await push(api, "jobs/all", action="retry", filter="name:greet state:cancelled")
    await push(api, "jobs/all", action="cancel", filter="name:greet")

    assert [await state(api, job) for job in (first, second, third, other)] == ["cancelled"] * 3 + ["pending"]


async def test_very_many_jobs_are_counted_by_the_counters(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "MAX_BATCH_JOBS", 2)
    await api.submit(5)
    await api.submit(3, queue="mail")
    for filter_, count in (("", 8), ("state:waiting queue:mail", 3), ("state:running", 0)):
        preview = await api.client.get(UI + "jobs/all", params={"action": "cancel", "filter": filter_})
        assert (f"<b>{count}</b> jobs will be cancelled" if count else "No job") in preview.text


async def test_queues_and_limits_are_changed(api: Api) -> None:
    await api.submit()
    assert "Resume" in (await push(api, "queues/default/pause")).text
    await push(api, "queues/default/resume")
    await push(api, "queues/default/limit", concurrency="3")
    await push(api, "limits", name="api", rate="3/s")
    (queue,) = (await api.client.get("/queues")).json()
    assert (queue["paused_at"], queue["limit"]) == (None, {"concurrency": 3})

    await push(api, "queues/default/limit", concurrency="", rate="")
    await push(api, "limits/api/remove")

    assert (await api.client.get("/limits")).json() == []


async def test_workers_are_cordoned_and_drained(api: Api) -> None:
    session = await api.register()
    await push(api, f"workers/{session}/cordon")
    assert (await api.client.get("/workers")).json()[0]["cordoned"] is True
    await push(api, f"workers/{session}/uncordon")
    await push(api, f"workers/{session}/drain")
    (worker,) = (await api.client.get("/workers")).json()
    assert (worker["cordoned"], worker["state"]) == (False, "draining")


async def test_a_secret_is_shown_once_or_never(api: Api) -> None:
    await push(api, "secrets", name="API_KEY", value="hunter22")
    webhook = await push(api, "webhooks", name="hook", url="https://hooks.example/x")
    assert "It is shown only once." in webhook.text
    settings = (await api.client.get(UI + "settings")).text
    assert "API_KEY" in settings
    assert "hunter22" not in settings

    await push(api, "secrets/API_KEY/remove")
    await push(api, "webhooks/hook/remove")
    made = await push(api, "tokens", name="ci", role="viewer")

    assert "blx_" in made.text
    assert (await api.trusted.get("/secrets")).json() == (await api.trusted.get("/webhooks")).json() == []


async def test_a_trigger_is_made_paused_and_removed(api: Api) -> None:
    made = await push(api, "triggers", name="deploy", source="github", events="push, release", command="./deploy --all")
    assert "whsec_" in made.text
    (trigger,) = (await api.client.get("/triggers")).json()
    assert f"http://127.0.0.1:3020{trigger['path']}" in made.text
    assert (trigger["events"], trigger["spec"]["payload"]["argv"]) == (["push", "release"], ["./deploy", "--all"])

    for _ in range(5):
        refused = await api.client.post(trigger["path"].removeprefix("/api/v1"), json={})
        assert refused.status_code == 401
    await api.plane.triggers.flush_rejections()
    for place in ("triggers", "triggers/deploy", ""):
        assert "the x-hub-signature-256 header is missing" in (await api.client.get(UI + place)).text
    assert "whsec_" in (await push(api, "triggers/deploy/secret", secret="")).text
    assert "Secret saved." in (await push(api, "triggers/deploy/secret", secret="the sender's own")).text

    assert "paused" in (await push(api, "triggers/deploy/pause")).text
    await push(api, "triggers/deploy/resume")
    await push(api, "triggers/deploy/remove")
    assert (await api.client.get("/triggers")).json() == []


async def test_the_filter_says_what_is_wrong_with_it(api: Api) -> None:
    await api.submit()
    for words, said in (
        ("colour:red", "unknown filter"),
        ("state:odd", "unknown state"),
        ("since:x", "invalid time"),
        ("since:999999w", "invalid time"),
    ):
        page = await api.client.get(UI + "jobs", params={"filter": words})
        assert page.status_code == 200
        assert said in page.text
    assert ">greet<" in (await api.client.get(UI + "jobs?filter=greet+since:1h+state:waiting")).text
    assert ">greet<" not in (await api.client.get(UI + "jobs?filter=until:1h")).text


async def test_a_form_leaves_what_it_does_not_show_of_a_limit(api: Api) -> None:
    await api.trusted.put(
        "/limits/smtp", json={"concurrency": 2, "rate": "10/s", "burst": 1, "when_over": "drop_newest"}
    )
    await push(api, "limits", name="smtp", concurrency="3", rate="10/s")
    (limit,) = (await api.client.get("/limits")).json()
    assert limit["rule"] == {"concurrency": 3, "rate": "10/s", "burst": 1, "when_over": "drop_newest"}


async def test_arguments_are_changed_as_they_are(api: Api) -> None:
    text = "shalom \u200f(x) </textarea>" + "x" * 30_000
    spec = {"name": "x", "payload": {"kind": "command", "argv": ["true"]}}
    answer = await api.trusted.post("/jobs", json={"spec": spec, "jobs": [{"arguments": [text]}]})
    page = (await api.client.get(f"{UI}jobs/{answer.json()['ids'][0]}/change")).text
    area = page.partition("<textarea")[2].partition(">")[2].partition("</textarea>")[0]
    assert json.loads(html.unescape(area)) == [text]
