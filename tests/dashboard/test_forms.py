"""What is common to all forms: keys, edits, and errors beside their fields."""

import asyncio
import hashlib
import re

import pytest

from blixard.errors import OutcomeUnknown, StoreUnavailable
from blixard.server.dashboard.forms import once
from tests.dashboard.visitor import Visitor

COMMAND = {"kind": "command", "argv": ["sh", "-c", "echo one\r\necho \x1b[1m 'two'"]}
FUNCTION = {"kind": "function", "function": "shop:price"}


@pytest.fixture
async def user(api):
    visitor = Visitor(api)
    await visitor.log_in((await api.token("owner"))["Authorization"].removeprefix("Bearer "))
    return visitor


async def ask(api, method, path, body=None):
    answer = await api.trusted.request(method, path, json=body)
    assert answer.is_success, answer.text
    return answer.json()


async def add_schedule(api, payload=COMMAND, **schedule):
    definition = {"spec": {"name": "sh", "payload": payload}, "timing": {"cron": "0 3 * * *"}} | schedule
    await ask(api, "PUT", "/schedules/nightly", {"schedule": definition, "replace": True})


async def add_project_schedule(api, name="sh", **schedule):
    """Add a command that has its project's code, and return the code's digest."""
    bundle = hashlib.sha256(b"code").hexdigest()
    await api.trusted.put(f"/blobs/{bundle}", content=b"code", headers={"Content-Type": "application/octet-stream"})
    spec = {"name": name, "payload": COMMAND | {"bundle": bundle}, "image": {"packages": ["rich"]}}
    await add_schedule(api, spec=spec, **schedule)
    return bundle


async def edit_schedule(user, **changes):
    return await user.submit((await user.open("schedules/nightly")).form("/change"), **changes)


async def count_jobs(api):
    return len((await ask(api, "GET", "/jobs"))["jobs"])


def find_error(page):
    """Return the name of the field that is marked as wrong, and the error's text."""
    field = re.search(r'<[^>]* name="(\w+)"[^>]*aria-invalid="true"', page.response.text)
    error = re.search(r'class="field-error"[^>]*>(.*?)</span>', page.response.text)
    assert error, page.text
    return field and field[1], error[1]


async def test_simultaneous_requests_submit_one_job(api, user):
    (job,) = await api.submit()
    form = (await user.open(f"jobs/{job}")).form("/rerun")
    answers = await asyncio.gather(*(user.submit(form) for _ in range(5)))
    assert len({answer.url for answer in answers}) == 1
    assert await count_jobs(api) == 2
    await user.submit((await user.open(f"jobs/{job}")).form("/rerun"))
    assert await count_jobs(api) == 3


async def test_a_live_update_has_no_key_that_its_viewers_would_share(api, user):
    (job,) = await api.submit()
    update = await user.open(f"live?view=jobs/{job}&once=1")
    assert {form.fields["_key"][0] for form in update.forms} == {""}


async def test_another_user_does_not_get_the_outcome(api, user):
    (job,) = await api.submit()
    form = (await user.open(f"jobs/{job}")).form("/rerun")
    await user.submit(form)
    other = Visitor(api)
    await other.log_in((await ask(api, "POST", "/tokens", {"name": "other", "scopes": ["admin"]}))["secret"])
    assert (await other.submit(form)).status == 409
    assert await count_jobs(api) == 2


async def test_the_store_has_neither_keys_nor_what_was_sent(api, user):
    form = (await user.open("settings")).form("secrets")
    await user.submit(form, name="API_KEY", value="hunter22")
    (row,) = api.plane.database._connections[0].execute("SELECT * FROM form_keys")
    assert not [text for text in (form.fields["_key"][0], "hunter22", "API_KEY", "settings") if text in str(row)]


async def test_a_form_expires_before_its_key_is_forgotten(api, user, monkeypatch):
    (job,) = await api.submit()
    form = (await user.open(f"jobs/{job}")).form("/rerun")
    await user.submit(form)
    later = api.plane.clock.now() + (once.FORM_KEY_SECONDS + 1) * 1_000_000
    await api.plane.form_keys.claim("another", "request", later, once.FORM_KEY_SECONDS)
    assert list(api.plane.database._connections[0].execute("SELECT digest FROM form_keys")) == [("another",)]
    monkeypatch.setattr(once, "FORM_KEY_SECONDS", -1)
    assert "This form has expired" in (await user.submit(form)).text
    assert await count_jobs(api) == 2


@pytest.mark.parametrize(("error", "is_repeated"), [(StoreUnavailable, True), (OutcomeUnknown, False)])
async def test_a_failed_action_runs_again_only_if_it_changed_nothing(api, user, monkeypatch, error, is_repeated):
    async def fail(*_, **__):
        raise error("the disk is silent")

    (job,) = await api.submit()
    form = (await user.open(f"jobs/{job}")).form("/rerun")
    with monkeypatch.context() as patch:
        patch.setattr(api.plane.submissions, "rerun", fail)
        assert (await user.submit(form)).status >= 500
    again = await user.submit(form)
    assert ("its outcome is not known" not in again.text, await count_jobs(api)) == (is_repeated, 1 + is_repeated)


async def test_a_new_time_keeps_the_rest_of_a_schedule(api, user):
    await add_project_schedule(api, missed="all", max_missed=7)
    before = await ask(api, "GET", "/schedules/nightly")
    assert "Schedule updated." in (await edit_schedule(user, cron="0 4 * * *")).text
    after = await ask(api, "GET", "/schedules/nightly")
    assert {name for name in after if after[name] != before[name]} == {"timing", "next_at", "updated_at"}


@pytest.mark.parametrize(("name", "new_name"), [("sh", "bash"), ("chosen", "chosen")])
async def test_a_new_command_keeps_its_other_words_and_a_chosen_name(api, user, name, new_name):
    bundle = await add_project_schedule(api, name)
    form = (await user.open("schedules/nightly")).form("/change")
    await user.submit(form, command="/bin/ba" + form.fields["command"][0] + " 'a\r\nb'")
    spec = (await ask(api, "GET", "/schedules/nightly"))["spec"]
    assert spec["name"] == new_name
    assert spec["payload"] == COMMAND | {"argv": ["/bin/bash", *COMMAND["argv"][1:], "a\nb"], "bundle": bundle}


async def test_a_newer_schedule_is_a_conflict_that_keeps_both_changes(api, user):
    await add_schedule(api)
    form = (await user.open("schedules/nightly")).form("/change")
    await add_schedule(api, overlap="skip")
    conflict = await user.submit(form, cron="0 4 * * *")
    assert (conflict.status, "has changed since" in find_error(conflict)[1]) == (409, True)
    assert (await ask(api, "GET", "/schedules/nightly"))["timing"]["cron"] == "0 3 * * *"
    saved = await user.submit(conflict.form("/change"))
    schedule = await ask(api, "GET", "/schedules/nightly")
    assert (saved.status, schedule["timing"]["cron"], schedule["overlap"]) == (200, "0 4 * * *", "skip")


async def test_a_change_while_a_schedule_is_saved_is_not_undone(api, user, monkeypatch):
    await add_schedule(api)
    put = api.plane.schedules.put

    async def put_later(*arguments):
        monkeypatch.undo()
        await add_schedule(api, overlap="skip")
        return await put(*arguments)

    monkeypatch.setattr(api.plane.schedules, "put", put_later)
    assert (await edit_schedule(user, cron="0 4 * * *")).status == 409


async def test_a_run_or_pause_is_no_new_version(api, user):
    await add_schedule(api)
    form = (await user.open("schedules/nightly")).form("/change")
    await ask(api, "POST", "/schedules/nightly/pause")
    assert (await user.submit(form, cron="0 4 * * *")).status == 200
    assert (await ask(api, "GET", "/schedules/nightly"))["state"] == "paused"


async def test_an_interval_replaces_a_cron_expression_and_its_zone(api, user):
    await add_schedule(api, timing={"cron": "0 3 * * *", "timezone": "Europe/Berlin"})
    await edit_schedule(user, every="2")
    assert (await ask(api, "GET", "/schedules/nightly"))["timing"] == {"every": 120}
    await edit_schedule(user, unit="hours")
    assert (await ask(api, "GET", "/schedules/nightly"))["timing"] == {"every": 7200}
    assert find_error(await edit_schedule(user, timezone="Asia/Tokyo"))[0] == "timezone"


@pytest.mark.parametrize(
    ("arguments", "is_valid"),
    [
        ('"oops"', False),
        ("[1, 2]", False),
        ("[[], {}, 3]", False),
        ("[[", False),
        ('[["tomorrow"], {}]', False),
        ('[["2027-01-02"], {"n": 1.50}]', True),
    ],
)
async def test_a_schedule_takes_only_arguments_that_its_function_can_receive(api, user, arguments, is_valid):
    await add_schedule(api, FUNCTION, job={"arguments": [["2027-01-01"], {}], "types": '[{"0":"date"},{}]'})
    answer = await edit_schedule(user, arguments=arguments)
    job = (await api.plane.schedules.export_request("default", "nightly")).schedule.job
    if is_valid:
        assert (bytes(job.arguments), job.types) == (b'[["2027-01-02"],{"n":1.50}]', '[{"0":"date"},{}]')
    else:
        assert (find_error(answer)[0], answer.form("/change").fields["arguments"]) == ("arguments", [arguments])


async def test_an_edited_job_keeps_its_inputs(api, user):
    (source,) = await api.submit()
    job = {"arguments": [[None, 1], {}], "after": [{"job": source}], "results": [{"job": source, "path": [0, 0]}]}
    (original,) = (await ask(api, "POST", "/jobs", {"spec": {"name": "f", "payload": FUNCTION}, "jobs": [job]}))["ids"]
    form = (await user.open(f"jobs/{original}/change")).form("/change")
    for arguments in ("[[5, 1], {}]", "[[], {}]"):
        assert "has lost its place" in find_error(await user.submit(form, arguments=arguments))[1]
    answer = await user.submit(form, arguments="[[null, 2], {}]")
    copy = await api.plane.queries.find_by_id("default", answer.url.rpartition("/")[2])
    assert (bytes(copy.arguments), [each.job for each in copy.result_sources]) == (b"[[null,2],{}]", [source])


async def test_an_edited_job_keeps_its_tick(api, user):
    await add_schedule(api)
    original = (await ask(api, "POST", "/schedules/nightly/run", {}))["id"]
    answer = await user.submit((await user.open(f"jobs/{original}/change")).form("/change"), priority="3")
    rows = api.plane.database._connections[0].execute(
        "SELECT scheduled_root, priority FROM jobs WHERE id = ?", (answer.url.rpartition("/")[2],)
    )
    assert list(rows) == [(original, 3)]


@pytest.mark.parametrize(
    ("path", "page", "end"), [("/limits/api", "limits/api", "limits"), ("/queues/default/limit", "queues", "/limit")]
)
async def test_a_limit_keeps_what_was_not_edited(api, user, path, page, end):
    await api.submit()
    rule = {"concurrency": 2, "rate": "10/s", "burst": 3, "when_over": "drop_newest"}
    await ask(api, "PUT", path, rule)
    shown = await user.open(page)
    assert "drops new jobs when full" in shown.text
    await ask(api, "PUT", path, rule | {"concurrency": 4})
    conflict = await user.submit(shown.form(end), rate="5/s")
    assert conflict.status == 409
    saved = await user.submit(conflict.form(end))
    assert (saved.url, "4 at a time, 5/s, bursts of up to 3, drops new jobs" in saved.text) == (shown.url, True)


async def test_the_default_burst_follows_a_new_rate(api, user):
    await ask(api, "PUT", "/limits/api", {"rate": "100/s"})
    saved = await user.submit((await user.open("limits/api")).form("limits"), rate="2/s")
    assert "bursts" not in saved.text
    assert (await ask(api, "GET", "/limits"))[0]["rule"] == {"rate": "2/s", "burst": 2}


async def test_a_new_value_leaves_a_credential_proxied(api, user):
    await ask(api, "PUT", "/secrets/openai", {"value": "first value", "host": "api.example.com", "header": "k: {}"})
    answer = await user.submit((await user.open("settings")).form("secrets"), name="openai", value="second value")
    assert "still a proxied credential for api.example.com" in answer.text
    granted = await api.plane.secrets.grant("default", ["openai"])
    assert (granted.values, granted.keys["openai"].use.fill(granted.keys["openai"].secret)) == (
        {},
        ("k", "second value"),
    )


NEW_SCHEDULE = {"name": "new", "command": "echo '<a>' \"b\"", "cron": "0 3 * * *", "unit": "days"}
MISTAKES = [
    ("schedules", "schedules", NEW_SCHEDULE, {"command": "echo 'a"}),
    ("schedules", "schedules", NEW_SCHEDULE, {"cron": "daily"}),
    ("schedules", "schedules", NEW_SCHEDULE, {"timezone": "Berlin"}),
    ("schedules", "schedules", NEW_SCHEDULE, {"name": "a b"}),
    ("schedules", "schedules", NEW_SCHEDULE, {"name": "nightly"}),
    ("schedules", "schedules", NEW_SCHEDULE | {"cron": ""}, {"every": "0"}),
    ("triggers", "triggers", {"command": "true", "source": "stripe"}, {"name": "a/b"}),
    ("triggers", "triggers", {"command": "true"}, {"name": "deploy"}),
    ("queues", "/limit", {"rate": "5/s"}, {"concurrency": "0"}),
    ("queues", "limits", {"name": "new"}, {"rate": "fast"}),
    ("queues", "limits", {"name": "new"}, {"concurrency": ""}),
    ("queues", "limits", {"rate": "1/s"}, {"name": "api"}),
    ("settings", "tokens", {"name": "ci", "role": "editor"}, {"days": "soon"}),
    ("settings", "tokens", {"name": "ci", "role": "editor"}, {"days": "0"}),
    ("settings", "webhooks", {"name": "chat"}, {"url": "ftp://localhost/"}),
    ("settings", "webhooks", {"url": "https://hooks.example/"}, {"name": "a b"}),
    ("settings", "webhooks", {"name": "chat", "url": "https://hooks.example/"}, {"job_name": "x" * 256}),
    ("settings", "secrets", {"value": "hunter22"}, {"name": "API KEY"}),
    ("settings", "secrets", {"name": "API_KEY"}, {"value": "x"}),
    ("members", "members", {"kind": "person", "role": "admin"}, {"name": ""}),
    ("confirm", "confirm", {}, {"code": "BCDF-GHJK"}),
]


@pytest.mark.parametrize(("page", "end", "right", "wrong"), MISTAKES, ids=[str(each[3])[:30] for each in MISTAKES])
async def test_an_error_is_beside_its_field_and_the_input_is_kept(api, user, page, end, right, wrong):
    await api.submit()
    await add_schedule(api)
    await ask(api, "PUT", "/limits/api", {"concurrency": 1})
    trigger = {"source": "github", "spec": {"name": "sh", "payload": COMMAND}}
    await ask(api, "PUT", "/triggers/deploy", {"trigger": trigger})
    method = "GET" if page == "confirm" else "POST"
    answer = await user.open(page)
    for _ in range(2):  # The form of the error's page works like the first.
        answer = await user.submit(answer.form(end, method), **right | wrong)
        field, error = find_error(answer)
        assert (answer.status // 100, [field]) == (4, list(wrong)), error
        assert not re.search(r"--\w|[A-Z]+_[A-Z]+\)|\b[a-z]+_[a-z]+\b", re.sub("<code>.*?</code>", "", error))
        kept = answer.form(end, method).fields
        typed = {name: ["" if name == "value" else text] for name, text in (right | wrong).items()}
        assert {name: kept[name] for name in typed} == typed
    before = answer.response.text.partition('class="field-error"')[0]
    assert before.count("<details") - before.count("</details>") == before.count("<details open")


async def test_a_button_that_fails_shows_a_failure_on_its_page(api, user):
    (job,) = await api.submit()
    await ask(api, "POST", f"/jobs/{job}/cancel")
    form = (await user.open(f"jobs/{job}")).form("/retry")
    await ask(api, "POST", f"/jobs/{job}/retry")
    await api.register()
    await ask(
        api,
        "POST",
        "/workers/worker_1/sync",
        {"session": "worker_1", "number": 1, "want": 1, "free_cpus": 4, "free_memory_mb": 4096},
    )
    answer = await user.submit(form)
    assert (answer.status, 'class="said problem" role="alert"' in answer.response.text) == (409, True)
    assert "data-live" not in answer.response.text  # Its links would be relative to another URL.
    assert answer.form("/cancel").url.endswith(f"/ui/jobs/{job}/cancel")
