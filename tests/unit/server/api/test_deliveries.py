"""Webhooks of other programs at the API: what their senders are told, and which jobs they start."""

from __future__ import annotations

import hashlib
import hmac
import json
from typing import Any

import httpx
import pytest

from blixard.core.storage.repositories.triggers import TriggerRepository
from blixard.domain.delivery import DeliverySource
from blixard.domain.network.webhook import encode_secret, sign
from blixard.domain.rules.limits import MAX_DELIVERY_BYTES, MAX_INLINE_ARGUMENTS_BYTES
from blixard.protocol.route import NAMESPACE_HEADER
from tests.unit.server.api.harness import SPEC, Api

SECRET = encode_secret(b"k" * 32)
FUNCTION = {"name": "deploy", "payload": {"kind": "function", "function": "os:getenv"}}
PUSH = {"ref": "refs/heads/main", "commits": [{"id": "c1"}], "forced": False}
OTHER_PUSH = {**PUSH, "commits": [{"id": "c2"}]}


async def add(api: Api, name: str = "deploy", *, headers: dict[str, str] | None = None, **trigger: object) -> str:
    """Add a trigger of GitHub's; return the path for its messages."""
    body = {"trigger": {"source": "github", "spec": FUNCTION, **trigger}, "secret": SECRET}
    answer = await api.trusted.put(f"/triggers/{name}", json=body, headers=headers)
    assert answer.status_code == 200, answer.text
    assert SECRET not in answer.text
    path: str = answer.json()["trigger"]["path"]
    return path.removeprefix("/api/v1")


async def send(
    api: Api,
    path: str,
    payload: object = PUSH,
    *,
    secret: str = SECRET,
    delivery: str = "d1",
    event: str = "push",
    **headers: str,
) -> httpx.Response:
    """Send a message as GitHub does, over TCP and without a token."""
    body = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    signature = hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
    sent = {
        "content-type": "application/json",
        "x-github-event": event,
        "x-github-delivery": delivery,
        "x-hub-signature-256": f"sha256={signature}",
        **{name.replace("_", "-"): value for name, value in headers.items()},
    }
    return await api.client.post(path, content=body, headers=sent)


async def jobs(api: Api) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = (await api.trusted.get("/jobs")).json()["jobs"]
    return found


async def test_a_message_starts_one_job_however_often_it_comes(api: Api) -> None:
    await api.token("admin")  # from now on all others need one
    path = await add(api)
    first, again = [await send(api, path) for _ in range(2)]
    assert (first.status_code, again.status_code) == (202, 202), first.text
    assert first.json()["job"] == again.json()["job"]
    (job,) = await jobs(api)
    assert (job["id"], job["actor"]) == (first.json()["job"], "trigger deploy")
    detail = (await api.trusted.get(f"/jobs/{job['id']}")).json()
    assert detail["arguments"] == [[{"type": "push", "id": "d1", "data": PUSH}], {}]
    other = await send(api, path, OTHER_PUSH, delivery="d2")
    assert other.json()["job"] != first.json()["job"]


async def test_a_redelivery_is_a_duplicate_with_the_state_of_its_job(api):
    path = await add(api)
    first = (await send(api, path)).json()
    assert first == {"job": first["job"], "reason": None}
    await api.trusted.post(f"/jobs/{first['job']}/cancel")
    again = (await send(api, path)).json()
    assert (again["job"], again["duplicate"], again["state"]) == (first["job"], True, "cancelled")
    assert f"blixard retry {first['job']}" in again["reason"]
    await api.trusted.post("/triggers/deploy/pause")
    assert (await send(api, path)).json() == again


async def test_a_captured_message_starts_nothing_under_another_id_or_type(api):
    path = await add(api, events=["push", "release"])
    first = (await send(api, path)).json()
    for event in ("push", "release"):
        replay = await send(api, path, delivery=f"replayed {event}", event=event)
        assert (replay.status_code, "same body as message d1" in replay.text) == (409, True)
        assert first["job"] in replay.json()["detail"]
    assert (await send(api, path, event="release")).json()["duplicate"]
    await api.plane.triggers.flush_rejections()
    alerts = (await api.trusted.get("/troubles")).text
    assert "same body as message d1" in alerts
    assert "client_payload" in alerts
    # Replays are not numbered, so they cannot push the first message out of the trigger's memory.
    assert (await api.trusted.get("/triggers/deploy")).json()["received"] == 1
    assert (await send(api, path, OTHER_PUSH, delivery="d2", event="delete")).status_code == 200
    assert (await send(api, path, OTHER_PUSH, delivery="d3", event="push")).status_code == 200
    assert len(await jobs(api)) == 1


@pytest.mark.parametrize(
    ("filters", "event", "ref", "status"),
    [
        ({"where": {"ref": ["refs/tags/*"]}}, "push", "refs/tags/v1/rc", 202),
        ({"where": {"ref": ["refs/tags/*"]}}, "push", "refs/heads/refs/tags/v1", 200),
        ({"where": {"ref": ["*[bot]"]}}, "push", "dependabot[bot]", 202),
        ({"where": {"ref": ["*[bot]", "*?"]}}, "push", "robot", 200),
        ({"where": {"missing": ["*"]}}, "push", "", 200),
        ({"events": ["push, release"]}, "release", "", 202),
        ({"events": ["push,release,"]}, "", "", 200),
        ({"events": ["pull_request*"]}, "pull_request_review", "", 202),
        ({"events": ["*"]}, "ping", "", 200),
        ({"events": ["push,ping"]}, "ping", "", 202),
    ],
)
async def test_filters_take_wildcards_and_lists(api, filters, event, ref, status):
    assert (await send(api, await add(api, **filters), {"ref": ref}, event=event)).status_code == status


async def test_a_field_in_another_filter_language_is_refused(api):
    for field in ("ref!", "ref~", "ref ", ".ref", "$.ref", "commits[0].id", "commits.*.id"):
        body = {"trigger": {"source": "github", "spec": FUNCTION, "where": {field: ["x"]}}}
        answer = await api.trusted.put("/triggers/deploy", json=body)
        assert (answer.status_code, "commits.0.id" in answer.json()["hint"]) == (400, True), field


async def test_the_owner_sees_rejected_messages(api, monkeypatch):
    async def look():
        await api.plane.triggers.flush_rejections()
        view = (await api.trusted.get("/triggers/deploy")).json()
        return (
            view["rejected"],
            view["rejected_reason"],
            "rejected a message" in (await api.trusted.get("/troubles")).text,
        )

    path = await add(api)
    assert await look() == (0, None, False)
    await send(api, path, content_type="application/x-www-form-urlencoded")
    count, reason, is_trouble = await look()
    assert (count, "set the content type" in reason, is_trouble) == (1, True, True)
    await send(api, path)
    assert await look() == (1, reason, False)

    await send(api, path, b"{")
    too_large = await send(api, path, b" " * (MAX_DELIVERY_BYTES + 1))
    assert "send a smaller event" in too_large.json()["hint"]
    await send(api, path, OTHER_PUSH, delivery="d2")  # The large one is still lost.
    reason = f"the body is longer than {MAX_DELIVERY_BYTES} bytes"
    assert await look() == (3, reason, True)
    assert len((await api.trusted.get("/triggers/deploy/deliveries")).json()) == 2
    for page in ("triggers", "triggers/deploy"):
        assert reason in (await api.trusted.get(f"http://127.0.0.1:3020/ui/{page}")).text
    later = api.plane.clock.now() + 25 * 3600 * 1_000_000
    monkeypatch.setattr(api.plane.clock, "now", lambda: later, raising=False)
    assert await look() == (3, reason, False)


async def test_only_wanted_events_start_jobs_and_the_list_says_why_others_do_not(api: Api) -> None:
    path = await add(api, events=["push"], where={"ref": ["refs/heads/main"], "forced": ["false"]})
    answers = [
        await send(api, path, OTHER_PUSH, event="issues", delivery="d1"),
        await send(api, path, {"ref": "refs/heads/other"}, delivery="d2"),
        await send(api, path, {"ref": "refs/heads/main"}, delivery="d3"),
        await send(api, path, delivery="d4"),
    ]
    assert [answer.status_code for answer in answers] == [200, 200, 200, 202]
    listed = (await api.trusted.get("/triggers/deploy/deliveries")).json()
    assert [(each["id"], each["outcome"], each["reason"]) for each in listed] == [
        ("d4", "started", None),
        ("d3", "ignored", "the event has no forced"),
        ("d2", "ignored", "the event's ref is refs/heads/other"),
        ("d1", "ignored", "the event type is issues"),
    ]
    assert listed[0]["job"] == answers[3].json()["job"]


async def test_the_message_that_github_sends_first_starts_nothing(api: Api) -> None:
    path = await add(api)
    answer = await send(api, path, {"zen": "Keep it."}, event="ping")
    assert (answer.status_code, answer.json()["job"]) == (200, None)


async def test_nobody_learns_without_the_secret_whether_a_trigger_exists(api: Api) -> None:
    path = await add(api)
    answers = [
        await send(api, path, secret="another"),
        await send(api, "/in/trg_00000000000000000000000000", secret="another"),
        await send(api, path, x_hub_signature_256=""),
        await send(api, path, b"not JSON", secret="another"),
    ]
    said = {(each.status_code, each.json()["detail"], each.json()["code"], tuple(each.headers)) for each in answers}
    assert len(said) == 1
    assert answers[0].status_code == 401
    assert "hint" not in answers[0].json()
    assert await jobs(api) == []


async def test_wrong_signatures_in_a_row_are_counted_and_cause_no_write_each(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = await add(api)
    written = []
    note = TriggerRepository.record_auth_failures

    async def noted(self: TriggerRepository, trigger: str, count: int, at: int, fault: str) -> None:
        written.append(count)
        await note(self, trigger, count, at, fault)

    monkeypatch.setattr(TriggerRepository, "record_auth_failures", noted)
    for _ in range(5):
        await send(api, path, secret="another")
    assert written == []
    await api.plane.triggers.flush_rejections()
    assert written == [5]
    view = (await api.trusted.get("/triggers/deploy")).json()
    assert (view["refused"], view["fault"]) == (
        5,
        "the signature does not match: the secret is different, or the body was modified in transit",
    )
    (trouble,) = (await api.trusted.get("/troubles")).json()
    assert trouble["code"] == "trigger_fails"
    assert "'deploy'" in trouble["text"]
    assert (await send(api, path)).status_code == 202
    assert "trigger_fails" not in (await api.trusted.get("/troubles")).text


async def test_what_is_wrong_with_a_request_is_said_before_its_signature_counts(api: Api) -> None:
    path = await add(api)
    form = await send(api, path, content_type="application/x-www-form-urlencoded")
    assert (form.status_code, "application/json" in form.json()["hint"]) == (415, True)
    assert (await send(api, path, b" " * (MAX_DELIVERY_BYTES + 1))).status_code == 413
    assert (await send(api, path, b"{")).status_code == 400
    assert (await send(api, path, b'{"a":' * 5_000 + b"1" + b"}" * 5_000)).status_code in {400, 413}
    assert await jobs(api) == []


async def test_a_long_message_travels_as_a_blob(api: Api) -> None:
    path = await add(api)
    text = "x" * MAX_INLINE_ARGUMENTS_BYTES
    job = (await send(api, path, {"text": text})).json()["job"]
    digest = (await api.trusted.get(f"/jobs/{job}")).json()["arguments_blob"]
    assert json.loads((await api.trusted.get(f"/blobs/{digest}")).content)[0][0]["data"] == {"text": text}


async def test_a_trigger_works_in_its_namespace_and_goes_with_it(api: Api) -> None:
    data = {NAMESPACE_HEADER: "data"}
    assert (await api.trusted.put("/namespaces/data")).status_code == 200
    path = await add(api, headers=data)
    job = (await send(api, path)).json()["job"]
    assert await jobs(api) == []
    assert (await api.trusted.get(f"/jobs/{job}", headers=data)).status_code == 200
    assert (await api.trusted.get("/triggers")).json() == []
    await api.trusted.delete("/namespaces/data", params={"cancel": "true"})
    assert (await send(api, path, delivery="d2")).status_code == 401


async def test_a_quota_refuses_a_message_with_429(api: Api) -> None:
    path = await add(api)
    await api.trusted.post("/namespaces/default/quota", json={"submissions": "1/h"})
    assert (await send(api, path, delivery="d1")).status_code == 202
    refused = await send(api, path, OTHER_PUSH, delivery="d2")
    assert (refused.status_code, int(refused.headers["retry-after"]) > 0) == (429, True), refused.text
    assert (await send(api, path, delivery="d1")).status_code == 202  # it has started its job
    newest = (await api.trusted.get("/triggers/deploy/deliveries")).json()[0]
    assert (newest["id"], newest["outcome"]) == ("d2", "failed")
    assert (await api.trusted.get("/triggers/deploy")).json()["problem"] == newest["reason"]


async def test_a_paused_trigger_forgets_what_comes(api: Api) -> None:
    path = await add(api)
    assert (await api.trusted.post("/triggers/deploy/pause")).json()["state"] == "paused"
    ignored = {"job": None, "reason": "the trigger is paused"}
    assert (await send(api, path)).json() == ignored
    await api.trusted.post("/triggers/deploy/resume")
    assert (await send(api, path)).status_code == 202


async def test_an_old_secret_counts_for_another_day_unless_it_ends_at_once(api: Api) -> None:
    path = await add(api)
    made = (await api.trusted.post("/triggers/deploy/secret", json={})).json()["secret"]
    assert [(await send(api, path, secret=each)).status_code for each in (SECRET, made, "other")] == [202, 202, 401]
    newest = (await api.trusted.post("/triggers/deploy/secret", json={"at_once": True})).json()["secret"]
    assert [(await send(api, path, secret=each)).status_code for each in (SECRET, made, newest)] == [401, 401, 202]


async def test_stripe_s_secret_is_never_made_here(api: Api) -> None:
    body = {"trigger": {"source": "stripe", "spec": FUNCTION}}
    assert (await api.trusted.put("/triggers/paid", json=body)).json()["secret"] is None
    refused = await api.trusted.post("/triggers/paid/secret", json={})
    assert (refused.status_code, "--signing-secret" in refused.json()["hint"]) == (400, True)
    assert (await api.trusted.post("/triggers/paid/secret", json={"secret": SECRET})).status_code == 200


async def test_replacing_what_a_trigger_does_keeps_its_address_and_secret(api: Api) -> None:
    path = await add(api)
    body: dict[str, Any] = {"trigger": {"source": "github", "spec": SPEC}}
    refused = await api.trusted.put("/triggers/deploy", json=body)
    assert (refused.status_code, "--replace" in refused.json()["hint"]) == (409, True)
    changed = await api.trusted.put("/triggers/deploy", json={**body, "replace": True})
    assert (changed.json()["trigger"]["path"], changed.json()["secret"]) == (f"/api/v1{path}", None)
    assert (await api.trusted.put("/triggers/deploy", json=body)).status_code == 200  # a repetition
    job = (await send(api, path)).json()["job"]
    assert (await api.trusted.get(f"/jobs/{job}")).json()["spec"]["payload"]["kind"] == "command"


async def test_a_message_in_the_standard_way_says_type_and_id(api: Api) -> None:
    path = await add(api, source=DeliverySource.STANDARD)
    body = b'{"type": "invoice.paid", "data": {}}'
    now = api.plane.clock.now() // 1_000_000
    headers = {
        "content-type": "application/json; charset=utf-8",
        "webhook-id": "msg_1",
        "webhook-timestamp": str(now),
        "webhook-signature": f"v1,{'A' * 43}= {sign(SECRET, 'msg_1', now, body)}",
    }
    answer = await api.client.post(path, content=body, headers=headers)
    event = (await api.trusted.get(f"/jobs/{answer.json()['job']}")).json()["arguments"][0][0]
    assert (event["type"], event["id"]) == ("invoice.paid", "msg_1")
