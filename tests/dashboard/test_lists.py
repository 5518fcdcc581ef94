"""What pages tell beyond the lists of the API: relatives of a job, the pulse of queues, machines, settings with their
sources.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import html
import re
from pathlib import Path

import msgspec
import pytest

from blixard.config import AppConfig
from blixard.core.storage.files.logs import LogAppend
from blixard.domain.identifiers.ids import new_id
from blixard.domain.job_io.log import LogRecord
from blixard.domain.requirements import VmMode
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.vm import VmState, VmView
from blixard.protocol import boxes
from blixard.protocol.boxes import CreateSandboxRequest, SandboxView
from blixard.sandboxes.records import SandboxRecord
from blixard.server.dashboard.pages import workers
from tests.support.pages import COMMAND, UI, show
from tests.support.timezones import installed_zone
from tests.unit.server.api.harness import OFFER, Api


async def submit_after(api: Api, name: str, *parents: str) -> str:
    body = {"spec": {"name": name, "payload": COMMAND}, "jobs": [{"after": [{"job": parent} for parent in parents]}]}
    answer = await api.trusted.post("/jobs", json=body)
    job: str = answer.json()["ids"][0]
    return job


async def test_a_job_shows_what_it_waits_for_and_what_waits_for_it(api: Api) -> None:
    first = await submit_after(api, "download")
    second = await submit_after(api, "unpack", first)
    third = await submit_after(api, "check", second)
    await submit_after(api, "publish", third)

    text = await show(api, f"jobs/{third}")

    assert "Pipeline download pending unpack blocked check blocked publish blocked" in text
    page = (await api.client.get(f"{UI}jobs/{third}")).text
    assert f'<a href="../jobs/{first}" class="is-pending"' in page
    assert "Pipeline" not in await show(api, f"jobs/{(await api.submit())[0]}")


async def test_queues_show_how_many_jobs_ended_in_the_last_hour(api: Api) -> None:
    await api.submit(3, queue="mail")
    session = await api.register()
    sync = {"session": session, "number": 1, "want": 2, "free_cpus": 8, "free_memory_mb": 4096}
    claimed = (await api.trusted.post(f"/workers/{session}/sync", json=sync)).json()["claimed"]
    ended = [{"ref": job["ref"], "outcome": {"kind": "completed", "exit_code": 0}} for job in claimed]
    await api.trusted.post(
        f"/workers/{session}/sync", json={"session": session, "number": 2, "seen": 1, "finished": ended}
    )
    await api.plane.maintenance.update_history()
    assert f'aria-label="{len(claimed)} jobs finished in the last hour"' in (await api.client.get(UI + "queues")).text


async def test_links_find_names_with_any_signs(api: Api) -> None:
    name = 'say "hi" to C:\\ and O\'Hara'
    spec = {"name": name, "queue": name, "tags": [name], "payload": COMMAND, "retry": {"retries": 0}}
    (job,) = await api.submit(**spec)
    session = await api.register()
    sync = {"session": session, "number": 1, "want": 1, "free_cpus": 8, "free_memory_mb": 4096}
    (claimed,) = (await api.trusted.post(f"/workers/{session}/sync", json=sync)).json()["claimed"]
    ended = [{"ref": claimed["ref"], "outcome": {"kind": "failed", "exit_code": 1}}]
    await api.trusted.post(
        f"/workers/{session}/sync", json={"session": session, "number": 2, "seen": 1, "finished": ended}
    )
    await api.plane.maintenance.update_history()
    for place, count in ((f"jobs/{job}", 3), ("queues", 1), ("history", 1)):
        page = (await api.client.get(UI + place)).text
        links = [link for link in re.findall(r"jobs\?filter=[^\"]+", page) if "hi" in link]
        assert len(links) == count, place
        for link in links:
            assert f'id="row-{job}"' in (await api.client.get(UI + html.unescape(link))).text, link


async def test_batches_go_back_in_time(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.server.dashboard.pages.batches.NEWEST", 2)
    for number in range(3):
        body = {"name": f"batch-{number}", "identity": str(number) * 64, "total": 1}
        await api.trusted.post("/batches", json=body)
    page = (await api.client.get(UI + "batches")).text
    assert "batch-2" in page
    assert "batch-0" not in page
    older = re.search(r'href="./(batches[^"]+)" rel="next"', page)
    assert older
    page = (await api.client.get(UI + html.unescape(older[1]))).text
    assert "batch-0" in page
    assert "batch-1" not in page
    assert (await api.client.get(UI + "batches?before=soon")).status_code == 400


async def test_many_queues_come_in_pages_and_an_action_leads_back_to_its_own(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.server.dashboard.pages.queues.ROWS", 2)
    for number in range(5):
        await api.submit(queue=f"tenant-{number}")

    async def names(place: str) -> tuple[list[str], str]:
        page = (await api.client.get(UI + place)).text
        more = re.search(r'href="./(queues[^"]+)" rel="next"', page)
        return re.findall(r'id="row-([^"]+)"', page), html.unescape(more[1]) if more else ""

    shown, more = await names("queues?name=tenant")
    assert shown == ["tenant-0", "tenant-1"]
    shown, _ = await names(more)
    assert shown == ["tenant-2", "tenant-3"]
    assert await names("queues?name=t-4") == (["tenant-4"], "")

    headers = {"Sec-Fetch-Site": "same-origin", "Referer": UI + more}
    answer = await api.client.post(UI + "queues/tenant-3/pause", headers=headers)
    assert answer.headers["location"] == f"../../{more}"


async def test_many_sandboxes_come_in_pages(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    made = [
        SandboxRecord(
            namespace="default",
            asked=CreateSandboxRequest(id=new_id("box"), name=f"box-{minute}"),
            created_at=dt.datetime(2026, 12, 22, 9, minute, tzinfo=dt.UTC),
            used_at=dt.datetime(2026, 12, 22, 10, tzinfo=dt.UTC),
        ).view()
        for minute in (3, 2, 1)
    ]

    async def ask(*_: object, **__: object) -> list[SandboxView]:
        return made

    monkeypatch.setattr(api.plane.sandboxes, "call", ask)
    monkeypatch.setattr("blixard.server.dashboard.pages.sandboxes.ROWS", 2)
    page = (await api.client.get(UI + "sandboxes")).text
    assert "box-2" in page
    assert "box-1" not in page
    older = re.search(r'href="./(sandboxes[^"]+)" rel="next"', page)
    assert older
    page = (await api.client.get(UI + html.unescape(older[1]))).text
    assert "box-1" in page
    assert "box-2" not in page


async def test_the_programs_of_a_paused_vm_are_shown_as_paused(api, monkeypatch):
    view = SandboxRecord.new("default", CreateSandboxRequest(id=new_id("box"))).view()
    unfinished = {"exit_code": None, "timed_out": False, "problem": None, "missing_bytes": 0}
    program = boxes.ProgramView(
        id="one", argv=("sleep",), state=boxes.ProgramState.RUNNING, started_at=view.created_at, **unfinished
    )
    output = boxes.ProgramOutput(program=program, parts=[], next=0, is_last=False)

    async def ask(route, *_, **__):
        return {boxes.SANDBOX.name: view, boxes.PROGRAMS.name: [program]}.get(route.name, output)

    monkeypatch.setattr(api.plane.sandboxes, "call", ask)
    for path, count in (("", 2), ("/programs/one", 1)):
        assert (await api.client.get(f"{UI}sandboxes/{view.id}{path}")).text.count("paused</span>") == count


async def test_schedules_say_in_words_when_they_are_due(api: Api) -> None:
    schedule = {
        "spec": {"name": "x", "payload": COMMAND},
        "timing": {"cron": "0 3 * * 1-5", "timezone": "Europe/Berlin"},
    }
    await api.trusted.put("/schedules/nightly", json={"schedule": schedule})
    await api.trusted.put("/schedules/often", json={"schedule": schedule | {"timing": {"every": 300}}})
    text = await show(api, "schedules")
    assert "At 03:00 on Monday through Friday (Europe/Berlin)" in text
    assert "then 20" in text
    assert "Every 5 min" in text


async def test_schedule_with_a_lost_time_zone_is_shown(api: Api, tmp_path) -> None:
    with installed_zone(tmp_path) as zone:
        schedule = {"spec": {"name": "x", "payload": COMMAND}, "timing": {"cron": "0 3 * * *", "timezone": zone}}
        await api.trusted.put("/schedules/nightly", json={"schedule": schedule})
    for page in ("schedules", "schedules/nightly"):
        assert f"({zone})" in await show(api, page)


async def test_workers_show_virtual_machines_of_their_namespace(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = VmView(id="vm_1", state=VmState.BUSY, mode=VmMode.EPHEMERAL, job_id="job_1", namespace="default")

    async def list_machines(_: Path) -> list[VmView]:
        return [machine, msgspec.structs.replace(machine, id="vm_2", namespace="other")]

    monkeypatch.setattr(workers, "list_machines", list_machines)
    object.__setattr__(api.context, "vm_directory", Path("/x"))
    text = await show(api, "workers")
    assert "vm_1 busy job_1" in text
    assert "vm_2" not in text


async def test_settings_say_where_each_comes_from(api: Api, tmp_path: Path) -> None:
    secret = "k" * 40
    config = AppConfig.load_with_layers(
        {"server.port": 4000}, environment={"BLIXARD_SECRETS__KEY": secret}, directory=tmp_path
    )
    object.__setattr__(api.context, "sources", config.sources())
    text = await show(api, "settings")
    assert "server.port command line 4000" in text
    assert "BLIXARD_SECRETS__KEY" in text
    assert secret not in text
    assert text.index("server.port") < text.index("Defaults") < text.index("server.host")


async def test_a_batch_shows_the_results_that_say_something(api: Api) -> None:
    made = await api.trusted.post("/batches", json={"name": "sums", "identity": "5" * 64, "total": 3})
    place = {"batch": made.json()["id"], "first_index": 0}
    await api.trusted.post("/jobs", json={"spec": {"name": "sum", "payload": COMMAND}, "jobs": [{}, {}, {}], **place})
    session = await api.register()
    for number, result in enumerate(({"result": 1234}, {"result": None}, {}), 1):
        place = f"/workers/{session}/sync"
        asked = {"session": session, "number": 2 * number - 1, "seen": 2 * number - 2}
        reply = await api.trusted.post(place, json={**asked, "want": 1, "free_cpus": 8, "free_memory_mb": 4096})
        ended = [
            {"ref": job["ref"], "outcome": {"kind": "completed", "exit_code": 0, **result}}
            for job in reply.json()["claimed"]
        ]
        await api.trusted.post(place, json={**asked, "number": 2 * number, "seen": 2 * number - 1, "finished": ended})
    text = await show(api, f"batches/{made.json()['id']}")
    assert "Results 0 1234 All jobs in this batch" in text


async def finish(api: Api, session: str, number: int, kind: str = "completed") -> None:
    """Let a worker claim one job and end it, for the ``number``th time."""
    sync = {"session": session, "number": 2 * number, "want": 1, "free_cpus": 8, "free_memory_mb": 4096}
    (job,) = (await api.trusted.post(f"/workers/{session}/sync", json=sync)).json()["claimed"]
    error = {"type": "ValueError", "message": "no rows"}
    outcome = {"kind": kind, "exit_code": 1, "error": error} if kind == "failed" else {"kind": kind, "exit_code": 0}
    ended = {**sync, "number": 2 * number + 1, "want": 0, "finished": [{"ref": job["ref"], "outcome": outcome}]}
    assert (await api.trusted.post(f"/workers/{session}/sync", json=ended)).status_code == 200


async def test_a_schedule_tells_how_its_last_run_ended_and_leads_to_its_jobs(api: Api) -> None:
    schedule = {"spec": {"name": "report.py", "payload": COMMAND}, "timing": {"cron": "0 3 * * *"}}
    await api.trusted.put("/schedules/nightly", json={"schedule": schedule})
    await api.submit(1, name="report.py", queue="other")
    await api.trusted.post("/queues/other/pause")
    session = await api.register()
    runs = []
    for number, kind in enumerate(("completed", "failed", "failed"), 1):
        runs.append((await api.trusted.post("/schedules/nightly/run", json={})).json()["id"])
        await finish(api, session, number, kind)
    assert re.search(r"failed \S+ \S+ UTC , 2 failed in a row", await show(api, "schedules"))
    assert "schedules/nightly" in (await api.client.get(UI + "schedules")).text
    one = (await api.client.get(UI + "schedules/nightly")).text
    assert "jobs?filter=schedule%3Anightly" in one
    assert re.findall(r'id="row-([^"]+)"', one) == runs[::-1]
    page = (await api.client.get(UI + "jobs?filter=schedule:nightly")).text
    assert re.findall(r'id="row-([^"]+)"', page) == runs[::-1]
    assert "A schedule has this name: show its jobs" in await show(api, "jobs?filter=nightly")
    assert "Schedules / nightly / All with this name report.py" in await show(api, f"jobs/{runs[0]}")
    assert "schedule 'nightyl' not found" in await show(api, "jobs?filter=schedule:nightyl")


async def test_the_bar_of_a_batch_leaves_out_what_was_cancelled(api: Api) -> None:
    session = await api.register()
    opened = {"name": "resize", "identity": "0" * 64, "total": 5}
    batch = (await api.trusted.post("/batches", json=opened)).json()["id"]
    jobs = {"spec": {"name": "resize", "payload": COMMAND}, "jobs": [{}] * 5, "batch": batch, "first_index": 0}
    assert (await api.trusted.post("/jobs", json=jobs)).status_code == 201
    await finish(api, session, 1)
    assert "1 of 5" in await show(api, "batches")
    await api.trusted.post(f"/batches/{batch}/cancel")
    assert "1 completed, 4 cancelled" in await show(api, "batches")
    page = (await api.client.get(f"{UI}batches/{batch}")).text
    assert '<progress max="5" value="1"' in page
    assert f"jobs/all?action=retry&amp;filter=batch:{batch}+state:cancelled" in page


async def test_the_page_of_a_job_shows_its_image_and_the_build(api: Api) -> None:
    offer = {**OFFER, "labels": WORKER_FEATURE_LABELS}
    await api.trusted.post("/workers", json={"name": "w", "offer": offer, "session": "s"})
    spec = {"name": "report", "payload": COMMAND, "image": {"python": "3.13", "packages": ["rich"]}}
    await api.trusted.post("/jobs", json={"spec": spec, "jobs": [{"id": "report"}]})
    sync = {"session": "s", "number": 1, "want": 1, "free_cpus": 8, "free_memory_mb": 4096}
    (claimed,) = (await api.trusted.post("/workers/s/sync", json=sync)).json()["claimed"]
    note = "building its image (14 s): installing 1 package"
    progress = [claimed["ref"], 14, None, note]
    synced = await api.trusted.post("/workers/s/sync", json={**sync, "number": 2, "progress": [progress]})
    assert synced.status_code == 200, synced.text

    page = (await api.client.get(f"{UI}jobs/report")).text
    assert '<progress aria-label="Image build">' in page
    assert note in page
    assert "Python 3.13, rich" in page


async def test_all_of_a_long_output_can_be_downloaded(api: Api) -> None:
    (job,) = await api.submit()
    session = await api.register()
    sync = {"session": session, "number": 1, "want": 1, "free_cpus": 8, "free_memory_mb": 4096}
    await api.trusted.post(f"/workers/{session}/sync", json=sync)
    lines = [b"line %06d\n" % number for number in range(20_000)]
    records = [
        LogRecord(at=1, stream="stdout", data=b"".join(lines[start : start + 500])) for start in range(0, 20_000, 500)
    ]
    await api.plane.log_store.append([LogAppend(namespace="default", job_id=job, attempt=1, records=records)])
    answer = await api.client.get(f"{UI}jobs/{job}/log/download")
    assert answer.content == b"".join(lines)
    assert answer.headers["content-disposition"] == f"attachment; filename*=UTF-8''{job}.1.log"
    assert "log/download?attempt=1" in (await api.client.get(f"{UI}jobs/{job}/log")).text


@pytest.mark.parametrize(
    "payload",
    [
        COMMAND,
        {"kind": "function", "function": "jobs:resize"},
        {"kind": "script", "path": "report.py", "bundle": "0" * 64},
        {"kind": "wasm", "module": "0" * 64, "name": "a.wasm"},
    ],
)
async def test_a_job_of_each_kind_has_a_page(api: Api, payload: dict[str, object]) -> None:
    blob = b"code"
    digest = hashlib.sha256(blob).hexdigest()
    await api.plane.blobs.put(blob)
    (job,) = await api.submit(payload={key: digest if value == "0" * 64 else value for key, value in payload.items()})
    call = {"command": "true", "function": "resize", "script": "report.py", "wasm": "a.wasm"}[str(payload["kind"])]
    assert f'<p class="call mono"><bdi>{call}' in (await api.client.get(f"{UI}jobs/{job}")).text


async def test_changing_a_schedule_keeps_what_the_form_does_not_show(api: Api) -> None:
    spec = {"name": "report", "payload": COMMAND, "environment": {"KEY": "hunter22"}, "timeout": 60}
    put = {"schedule": {"spec": spec, "timing": {"every": 60}, "jitter": 5}}
    await api.trusted.put("/schedules/often", json=put)
    fields = {"every": "2", "unit": "hours", "overlap": "skip", "missed": "all"}
    answer = await api.client.post(
        UI + "schedules/often/change", data=fields, headers={"Sec-Fetch-Site": "same-origin"}
    )
    assert answer.status_code == 303, answer.text
    stored = (await api.plane.schedules.export_request("default", "often")).schedule
    assert stored.spec.environment == {"KEY": "hunter22"}, "the page masks it"
    assert (stored.timing.every, stored.overlap, stored.missed, stored.jitter) == (7200, "skip", "all", 5)
    assert "hunter22" not in (await api.client.get(UI + "schedules/often")).text


async def test_of_cron_times_and_an_interval_the_new_one_counts(api: Api) -> None:
    spec = {"name": "report", "payload": COMMAND}
    await api.trusted.put("/schedules/nightly", json={"schedule": {"spec": spec, "timing": {"cron": "0 3 * * *"}}})
    fields = {"name": "new", "command": "date", "cron": "0 3 * * *", "every": "5", "unit": "minutes"}
    change, headers = f"{UI}schedules/nightly/change", {"Sec-Fetch-Site": "same-origin"}
    for changed, timing in (({}, (None, 300)), ({"cron": "0 4 * * *"}, ("0 4 * * *", None))):
        assert (await api.client.post(change, data=fields | changed, headers=headers)).status_code == 303
        stored = (await api.plane.schedules.export_request("default", "nightly")).schedule.timing
        assert (stored.cron, stored.every) == timing
    for place in (f"{UI}schedules", change):
        answer = await api.client.post(place, data=fields | {"cron": "0 5 * * *"}, headers=headers)
        assert answer.status_code == 400
        assert "Both a cron expression and an interval" in html.unescape(answer.text)


async def test_a_new_schedule_with_a_taken_name_leads_to_the_old_one(api: Api) -> None:
    spec = {"name": "report", "payload": COMMAND}
    await api.trusted.put("/schedules/nightly", json={"schedule": {"spec": spec, "timing": {"every": 60}}})
    fields = {"name": "nightly", "command": "date", "every": "5", "unit": "minutes"}
    answer = await api.client.post(f"{UI}schedules", data=fields, headers={"Sec-Fetch-Site": "same-origin"})
    assert answer.status_code == 409
    assert "edit the existing schedule" in answer.text


async def test_a_limit_shows_who_holds_it(api: Api) -> None:
    await api.trusted.put("/limits/api", json={"concurrency": 2})
    jobs = [(await api.submit(limits=[{"name": "api", "key": key}]))[0] for key in ("acme", "acme", "acme", "other")]
    session = await api.register()
    sync = {"session": session, "number": 1, "want": 4, "free_cpus": 8, "free_memory_mb": 4096}
    claimed = (await api.trusted.post(f"/workers/{session}/sync", json=sync)).json()["claimed"]
    page = await api.client.get(UI + "limits/api")
    holders = {job["ref"][1] if isinstance(job["ref"], list) else job["ref"]["job_id"] for job in claimed}
    assert set(re.findall(r'id="row-([^"]+)"', page.text)) == holders
    assert len(holders) == 3
    assert holders < set(jobs)
    text = await show(api, "limits/api")
    assert "2 of 2 running, 1 waiting" in text
    assert "1 of 2 running, 0 waiting" in text
    assert (await api.client.get(UI + "limits/none")).status_code == 404


async def test_a_queue_with_a_slash_in_its_name_is_paused_where_it_stands(api: Api) -> None:
    await api.trusted.post(
        "/jobs", json={"spec": {"name": "x", "payload": COMMAND, "queue": "eu/reports"}, "jobs": [{}]}
    )
    action = re.search(r'action="\./(queues/[^"]+/pause)"', (await api.trusted.get(UI + "queues")).text)
    assert action is not None
    answer = await api.trusted.post(UI + action[1], headers={"Sec-Fetch-Site": "same-origin", "Referer": UI + "queues"})
    assert (answer.status_code, answer.headers["location"]) == (303, "../../queues")
    assert "Resume" in (await api.trusted.get(UI + "queues")).text
