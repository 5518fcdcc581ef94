"""New code and retries never repeat completed work silently."""

import contextlib

import pytest

import blixard
from blixard.errors import InvalidRequest
from blixard.protocol.bulk import NewCodeRequest
from blixard.sdk.replay import run, scheduler
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows import jobs
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import bodies, broken, calls, charge, echo, listen

pytestmark = cluster_in_release
job = blixard.current_job
MONTHS = [1, 2, 3]
CHARGED = ["1 EUR", "2 EUR", "3 EUR"]
WAYS = {
    "submit": lambda **extra: [charge.submit(month, **extra).result() for month in MONTHS],
    "map": lambda **extra: list(charge.map(MONTHS, *([value] * 3 for value in extra.values()))),
    "job.submit": lambda **extra: [job().submit(charge, month, **extra) for month in MONTHS],
}
any_way = pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)


async def fail_after(rig, work, **options):
    failed = await rig.run(lambda: [work(), 1 / 0], **options)
    assert failed.error.type == "ZeroDivisionError"
    return failed.id


async def retry_with(rig, job_id, body):
    bodies["main"] = body
    return await rig.retry(job_id, new_code=True)


@any_way
async def test_explicit_default_is_reused(rig, way):
    job_id = await fail_after(rig, way)
    ended = await retry_with(rig, job_id, lambda: [way(currency="EUR"), echo.submit("mail").result()])
    assert value_of(ended)[1] == "mail"
    assert calls == [*CHARGED, "mail"]
    assert not (await rig.detail(job_id)).warnings


async def test_equal_calls_are_reused_once_each(rig):
    job_id = await fail_after(rig, lambda: [charge.submit(1, "EUR") for _ in range(2)])
    value_of(await retry_with(rig, job_id, lambda: [charge.submit(month=1).result() for _ in range(3)]))
    assert calls == ["1 EUR"] * 3


@any_way
async def test_changed_argument_needs_confirmation(rig, way):
    job_id = await fail_after(rig, way)
    stopped = await retry_with(rig, job_id, lambda: way(currency="USD"))
    assert stopped.error.type == "StepChanged"
    assert "USD" in stopped.error.message
    assert "charge(1)" in stopped.error.message
    assert (await rig.retry(job_id)).error.type == "StepChanged"
    assert (await retry_with(rig, job_id, lambda: way(currency="CHF"))).error.type == "StepChanged"
    assert calls == CHARGED
    value_of(await rig.retry(job_id, new_code=True))
    assert calls == [*CHARGED, "1 CHF", "2 CHF", "3 CHF"]


async def test_renamed_function_stops_the_run(rig, monkeypatch):
    job_id = await fail_after(rig, WAYS["submit"])
    with monkeypatch.context() as renamed:
        renamed.delattr(jobs, "charge")
        assert (await retry_with(rig, job_id, lambda: echo.submit("bill"))).error.type == "StepChanged"
    assert value_of(await retry_with(rig, job_id, WAYS["submit"])) == calls == CHARGED


async def test_inserted_call_proceeds(rig, capsys):
    job_id = await fail_after(rig, WAYS["submit"])
    value_of(await retry_with(rig, job_id, lambda: [charge.submit(0).result(), WAYS["submit"]()]))
    assert calls == [*CHARGED, "0 EUR"]
    assert "has not reused charge(1), charge(2), charge(3)" in capsys.readouterr().err
    assert not (await rig.detail(job_id)).warnings


@any_way
async def test_failed_calls_may_change(rig, way):
    broken.update(CHARGED)
    failed = await rig.run(way)
    value_of(await retry_with(rig, failed.id, lambda: way(currency="USD")))


def run_steps(names):
    for name in names.split():
        echo.submit(name).result() if name.isupper() else job().step(name, echo, name)


@pytest.mark.parametrize(
    ("old", "new"), [("pay", "charge"), ("a pay B", "a charge B c"), ("PAY", "pay"), ("A PAY b", "A CHARGE b")]
)
async def test_replaced_work_needs_confirmation(rig, old, new):
    job_id = await fail_after(rig, lambda: run_steps(old))
    stopped = await retry_with(rig, job_id, lambda: run_steps(new))
    assert stopped.error.type == "StepChanged"
    assert "pay" in stopped.error.message.partition(" in place of ")[2].lower()
    assert (await rig.retry(job_id)).error.type == "StepChanged"
    value_of(await rig.retry(job_id, new_code=True))
    assert sorted(calls) == sorted({*old.split(), *new.split()})


@pytest.mark.parametrize("new", ["x a b C", "a X b C", "C b a", "b C x", "x a C", "a b"])
async def test_inserted_moved_and_removed_calls_proceed(rig, new):
    job_id = await fail_after(rig, lambda: run_steps("a b C"))
    value_of(await retry_with(rig, job_id, lambda: run_steps(new)))


@pytest.mark.parametrize(("new", "error"), [("", None), ("audit", "StepChanged")])
async def test_deploys_change_the_call_before_a_wait(rig, monkeypatch, new, error):
    def body():
        child = listen.submit()
        run_steps("log" if version == "first" else new)
        child.result()
        run_steps("ship")

    run_workflow, version = run.run_workflow, "first"
    monkeypatch.setattr(run, "run_workflow", lambda *args: run_workflow(*args[:3], version))
    waiting = await rig.run(body)
    version = "second"
    await rig.signal((await rig.named("listen"))[0].id, "note")
    ended = await rig.finish(waiting.id)
    assert (ended.state.is_terminal, ended.error and ended.error.type) == (True, error)


async def test_renamed_step_of_an_old_run_raises_an_alert(rig):
    await make_old(rig)
    job_id = await fail_after(rig, lambda: job().step("pay", int))
    value_of(await retry_with(rig, job_id, lambda: job().step("charge", int)))
    (alert,) = [each for each in await rig.plane.alerts.find(NAMESPACE) if each.code == "job_warns"]
    assert f"{job_id}: the new code has not reused step('pay')" in alert.text
    rig.clock.advance(2 * 86_400)
    assert alert not in await rig.plane.alerts.find(NAMESPACE)


async def test_changed_child_of_an_ordinary_job_stops_it(rig):
    job_id = await fail_after(rig, WAYS["job.submit"], workflow=False)
    assert (await retry_with(rig, job_id, lambda: job().submit(charge, 1, "USD"))).error.type == "StepChanged"
    value_of(await retry_with(rig, job_id, lambda: job().child("dollars", charge, 1, "USD")))
    assert calls == [*CHARGED, "1 USD"]


@pytest.mark.parametrize("is_old", [False, True])
async def test_changed_child_warns_if_it_has_failed_or_the_run_is_old(rig, is_old):
    if is_old:
        await make_old(rig)
    else:
        broken.update(CHARGED)
    job_id = await fail_after(rig, WAYS["job.submit"], workflow=False)
    value_of(await retry_with(rig, job_id, lambda: job().submit(charge, 1, "USD")))
    assert "may repeat its work" in (await rig.detail(job_id)).warnings[0]


async def test_change_accepted_by_the_previous_release(rig, monkeypatch):
    def body():
        return [echo.submit("new").result(), job().sleep(5), charge.submit(1, "USD")]

    job_id = await fail_after(rig, WAYS["submit"])
    command = scheduler.JournalCommand
    with monkeypatch.context() as old:
        old.setattr(scheduler, "JournalCommand", lambda *fields, **_: command(*fields))
        await retry_with(rig, job_id, body)
    assert value_of(await rig.advance(job_id, 6))[-1] == "1 USD"


async def test_an_old_run_continues_after_a_change_that_it_has_passed(rig, monkeypatch):
    def body():
        return [charge.submit(1, version).result(), job().sleep(5), job().sleep(5), charge.submit(1, "CHF").result()]

    await make_old(rig)
    run_workflow, version = run.run_workflow, "EUR"
    monkeypatch.setattr(run, "run_workflow", lambda *args: run_workflow(*args[:3], version))
    waiting = await rig.run(body)
    version = "USD"
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(jobs.app.connection.hooks, "strict_replay", False)
        await rig.advance(waiting.id, 6)
    assert value_of(await rig.advance(waiting.id, 6))[-1] == "1 CHF"


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("is_strict", [False, True])
async def test_installed_deploy(rig, monkeypatch, is_strict, is_old):
    if is_old:
        await make_old(rig)
    run_workflow = run.run_workflow
    version = "EUR"
    monkeypatch.setattr(run, "run_workflow", lambda *args: run_workflow(*args[:3], version))
    if not is_strict:
        monkeypatch.setattr(jobs.app.connection.hooks, "strict_replay", False)
    waiting = await rig.run(lambda: [charge.submit(1, version).result(), job().sleep(5)])
    version = "USD"
    ended = await rig.advance(waiting.id, 6)
    if is_strict:
        assert (ended.error.type, calls) == ("StepChanged", ["1 EUR"])
        ended = await rig.retry(waiting.id, new_code=True)
    assert value_of(ended)[0] == "1 USD"
    assert 'charge(1, "EUR")' in (await rig.detail(waiting.id)).warnings[0]


def collect_in_a_loop():
    failed = []
    for value in "abc":
        try:
            echo.submit(value).result()
        except blixard.JobFailed:
            failed.append(value)
    return failed


def collect_from_a_map():
    return [each for each in echo.map("abc", return_exceptions=True) if isinstance(each, Exception)]


@pytest.mark.parametrize("collect", [collect_in_a_loop, collect_from_a_map])
async def test_reopen_collected_failures(both, collect):
    def body():
        if collect():
            echo.submit("alert").result()
            raise RuntimeError("some failed")
        return "loaded"

    broken.update("ab")
    job_id = (await both.run(body)).id
    broken.clear()
    command = (await both.retry(job_id)).error.hint.split("`")[-2]
    with pytest.raises(InvalidRequest, match="not a failed or cancelled child"):
        await both.plane.new_code.retry(NAMESPACE, job_id, NewCodeRequest(reopen=[(await both.named())[2].id]))
    await both.plane.new_code.retry(NAMESPACE, job_id, NewCodeRequest(reopen=command.split(" --reopen ")[1:]))
    assert value_of(await both.finish(job_id)) == "loaded"
    assert calls == ["a", "b", "c", "alert", "a", "b"]


def charge_all(currency="EUR"):
    job().step("quote", int)
    for month in MONTHS:
        with contextlib.suppress(blixard.JobFailed):
            charge.submit(month, currency).result()


async def reopen_with(rig, job_id, month, body):
    child = (await rig.named("charge"))[month - 1]
    await rig.plane.database.transaction(
        [rig.plane._core.repositories.workflows.announce_reopened(NAMESPACE, job_id, child.id)]
    )
    return await retry_with(rig, job_id, body)


async def test_reopen_after_a_stop(rig):
    broken.add("2 EUR")
    job_id = await fail_after(rig, charge_all)
    assert (await retry_with(rig, job_id, lambda: charge_all("USD"))).error.type == "StepChanged"
    value_of(await reopen_with(rig, job_id, 2, charge_all))
    assert calls == [*CHARGED, "2 EUR"]


async def test_reopen_guards_later_calls(rig):
    broken.add("1 EUR")
    job_id = await fail_after(rig, charge_all)
    assert (await reopen_with(rig, job_id, 1, lambda: charge_all("USD"))).error.type == "StepChanged"
    assert calls == [*CHARGED, "1 USD"]


async def test_stop_keeps_a_handled_failure(rig):
    def pay(currency="EUR"):
        try:
            echo.submit("card").result()
        except blixard.JobFailed:
            charge.submit("invoice", currency).result()

    broken.add("card")
    job_id = await fail_after(rig, pay)
    broken.clear()
    assert (await retry_with(rig, job_id, lambda: pay("USD"))).error.type == "StepChanged"
    value_of(await retry_with(rig, job_id, pay))
    assert calls == ["card", "invoice EUR"]


async def test_the_list_of_skipped_calls_is_limited(rig):
    job_id = await fail_after(rig, lambda: [job().step(f"pay-{number}", int) for number in range(12)])
    stopped = await retry_with(rig, job_id, lambda: job().step("charge", int))
    assert "step('pay-9') and others" in stopped.error.hint
