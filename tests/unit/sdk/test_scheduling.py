"""Schedules that functions declare, and what is refused where it is written."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from blixard import App, open_client
from blixard.errors import Conflict, InvalidRequest
from blixard.sdk.scheduling import sync_schedules
from tests.support import shell
from tests.support.timezones import installed_zone
from tests.unit.sdk import jobs


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    app = App("shop", data_dir=tmp_path / "data")
    yield app
    app.close()


def test_declared_schedules_are_stored_replaced_and_pruned(app: App) -> None:
    app.job(schedule="0 3 * * *", timezone="Europe/Berlin", name="nightly")(jobs.process_id)
    app.job(schedule=dt.timedelta(minutes=5), name="often")(jobs.process_id)
    first = app.sync_schedules()
    assert [(view.name, str(view.timing), view.source) for view in first] == [
        ("nightly", "0 3 * * * (Europe/Berlin)", "shop"),
        ("often", "every 300 s", "shop"),
    ]
    assert app.sync_schedules() == first
    app.client.schedules.pause("often")
    app.scheduled.clear()
    app.job(schedule=60, name="often")(jobs.process_id)
    app.schedule("by-hand", app.job(jobs.add), "@hourly", args=[1, 2])
    (changed,) = app.sync_schedules(prune=True)
    assert (changed.id, changed.timing.every, changed.state) == (first[1].id, 60, "paused")
    assert [view.name for view in app.client.schedules.list().schedules] == ["by-hand", "often"]


def test_a_call_that_lacks_an_argument_is_refused_when_it_is_scheduled(app: App) -> None:
    app.schedule("sum", app.job(jobs.add), 60, args=[1], kwargs={"b": 2})
    with pytest.raises(InvalidRequest, match="missing a required argument: 'a'"):
        app.schedule("half", app.job(jobs.add), 60, kwargs={"b": 2})
    app.job(schedule=60, name="none")(jobs.add)
    with pytest.raises(InvalidRequest, match="missing a required argument: 'a'"):
        app.sync_schedules()
    assert [view.name for view in app.client.schedules.list().schedules] == ["sum"]


def test_a_schedule_of_another_name_needs_replace(app: App) -> None:
    add = app.job(jobs.add)
    made = app.schedule("sum", add, 60, args=[1], kwargs={"b": 2}, overlap="skip", missed="all", jitter=3)
    assert (bytes(made.job.arguments), made.overlap, made.missed, made.jitter) == (b'[[1],{"b":2}]', "skip", "all", 3.0)
    assert app.schedule("sum", add, 60, args=[1], kwargs={"b": 2}, overlap="skip", missed="all", jitter=3) == made
    with pytest.raises(Conflict):
        app.schedule("sum", add, 61, args=[1])
    assert app.schedule("sum", add, 61, args=[1], replace=True).timing.every == 61


@pytest.mark.parametrize(
    ("options", "field", "message"),
    [
        ({"schedule": "0 0 30 2 *"}, "schedule", "never fires"),
        ({"schedule": "often"}, "schedule", "invalid cron expression"),
        ({"schedule": 0}, "schedule", "every must be between 1 and"),
        ({"schedule": 1.5}, "schedule", "1.5"),
        ({"schedule": 60, "overlap": "never"}, "overlap", "'never'"),
        ({"overlap": "skip"}, "overlap", "requires a schedule"),
        ({"schedule": True}, "schedule", "True"),
        ({"schedule": "@daily", "timezone": "Berlin"}, "timezone", "unknown time zone 'Berlin'"),
    ],
)
def test_wrong_schedules_are_refused_where_they_are_declared(
    app: App,
    options: dict[str, Any],  # Any: wrong on purpose
    field: str,
    message: str,
) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        app.job(**options)(jobs.add)
    assert caught.value.field == field
    assert caught.value.hint
    assert app.scheduled == []


def test_a_wrong_policy_is_refused(app: App) -> None:
    with pytest.raises(InvalidRequest, match="'never'") as caught:
        app.schedule("x", app.job(jobs.add), 60, args=[1], missed="never")
    assert (caught.value.field, caught.value.hint) == ("missed", "missed must be one of skip, once, all")


@pytest.mark.parametrize(
    "store",
    [
        lambda app: app.schedule("sum", app.job(jobs.add), 60, args=[1]),
        lambda app: app.sync_schedules(),
        lambda app: app.job(name="another")(jobs.add).submit_batch([1, 2]),
        lambda app: app.job(name="another")(jobs.add).submit(1),
    ],
    ids=["schedule", "declared", "batch", "job"],
)
def test_code_that_was_removed_since_it_was_uploaded_is_uploaded_again(
    app: App, tmp_path: Path, store: Callable[[App], object]
) -> None:
    """As retention does once the last job of a program is old, which goes on and submits the next one."""
    app.job(schedule=60, name="often")(jobs.process_id)
    app.job(jobs.add).submit(1)
    (code,) = (path for path in (tmp_path / "data" / "blobs").rglob("*") if path.is_file())
    code.unlink()
    store(app)
    assert code.is_file()


def test_two_declarations_of_one_schedule_are_refused(app):
    for _ in range(2):
        app.job(schedule=60, name="same")(jobs.process_id)
    assert len(app.sync_schedules()) == 1
    app.job(schedule=90, name="same")(jobs.process_id)
    for store in (app.sync_schedules, app.deploy):
        with pytest.raises(InvalidRequest, match="the schedule same is declared twice"):
            store()
    assert not app.client.functions.list()


@pytest.mark.parametrize("setting", [{"timezone": "Europe/Berlin"}, {"max_missed": 5}], ids=str)
def test_a_schedule_setting_without_effect_is_refused(app, setting):
    with pytest.raises(InvalidRequest, match="applies only") as caught:
        app.schedule("pulse", app.job(jobs.process_id), 60, **setting)
    assert caught.value.field in setting
    app.job(schedule=60, **setting)(jobs.process_id)
    with pytest.raises(InvalidRequest, match="applies only"):
        app.sync_schedules()
    assert not app.client.schedules.list().schedules


def redeclare(app, **policies):
    app.scheduled.clear()
    app.job(schedule=60, name="pulse", **policies)(jobs.process_id)
    (view,) = app.sync_schedules()
    return view


def test_declared_policies(app):
    view = redeclare(app, missed="all", max_missed=5, overlap="skip", jitter=3)
    assert (view.missed, view.max_missed, view.overlap, view.jitter) == ("all", 5, "skip", 3)
    view = redeclare(app)
    assert (view.missed, view.max_missed, view.overlap, view.jitter) == ("once", 100, "allow", 0)
    with pytest.raises(InvalidRequest, match="MAX_JITTER_SECONDS"):
        app.job(schedule=60, jitter=-1)


def test_sync_keeps_manual_policies(app, caplog):
    redeclare(app)
    app.schedule("pulse", app.job(jobs.process_id), 60, overlap="skip", replace=True)
    assert [redeclare(app).overlap for _ in range(2)] == ["skip", "skip"]
    assert "keeps overlap=skip" in caplog.text
    view = redeclare(app, overlap="allow")
    assert (view.overlap, view.source) == ("allow", "shop")


def test_hosts_sync_and_prune_at_the_same_time(app, tmp_path):
    """Compare taskforcesh/bullmq#3381."""
    for name in ("kept", "old"):
        app.job(schedule="@yearly", name=name)(jobs.process_id)
    before, _ = app.sync_schedules()
    functions = [app.job(schedule="@yearly", name=name, retries=1)(jobs.process_id) for name in ("kept", "new")]

    async def deploy():
        async with open_client(data_dir=tmp_path / "data") as client:
            await asyncio.gather(*(sync_schedules("shop", functions, client, prune=True) for _ in range(4)))

    asyncio.run(deploy())
    kept, new = app.client.schedules.list().schedules
    assert (kept.id, kept.next_at, kept.spec.retry.retries) == (before.id, before.next_at, 1)
    assert (new.name, new.state) == ("new", "active")


@pytest.mark.integration
def test_commands_show_a_zone_that_this_host_lacks(app, tmp_path):
    with installed_zone(tmp_path) as zone:
        app.job(schedule="@yearly", timezone=zone, name="report")(jobs.process_id)
        app.sync_schedules()
    shown = shell.run(tmp_path, "schedule", "show", "report")
    assert shown.returncode == 0, shown.stderr
    assert zone in shown.stdout
