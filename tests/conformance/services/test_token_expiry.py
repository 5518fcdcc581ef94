"""The alert for workers' tokens that expire soon."""

import pytest

from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker

DAY = 24 * 3600


async def create_token(plane, name, seconds):
    return await plane.tokens.create(
        NAMESPACE, CreateTokenRequest(name=name, scopes=(Scope.WORKER,), expires_in=seconds)
    )


async def connect(plane, name, secret):
    worker = ScriptedWorker(plane, name)
    worker.token = (await plane.tokens.authenticate(secret)).token_id
    await worker.register(name=name)
    return worker


async def find_alerts(plane, namespace=NAMESPACE):
    return [alert.text for alert in await plane.alerts.find(namespace) if alert.code == "token_expires"]


@pytest.mark.parametrize(("lifetime", "notice"), [(365 * DAY, 30 * DAY), (8 * DAY, 2 * DAY)])
async def test_the_alert_lasts_from_the_notice_until_no_worker_uses_the_token(plane, clock, lifetime, notice):
    await create_token(plane, "unused", lifetime)
    await connect(plane, "lasting", (await create_token(plane, "forever", None)).secret)
    farm = await create_token(plane, "farm", lifetime)
    first, second = [await connect(plane, name, farm.secret) for name in ("a", "b")]
    clock.advance(lifetime - notice - 1)
    assert await find_alerts(plane) == []

    clock.advance(2)
    expiry = f"expires on {farm.token.expires_at:%Y-%m-%d at %H:%M} UTC"
    assert await find_alerts(plane) == [f"The token 'farm' of worker a and 1 other {expiry}"]
    assert await find_alerts(plane, "other") == []

    await plane.workers.close(NAMESPACE, first.session, token=first.token)
    await plane.workers.drain(NAMESPACE, second.session)
    assert await find_alerts(plane) == [f"The token 'farm' of worker b {expiry}"]
    await plane.workers.close(NAMESPACE, second.session, token=second.token)
    assert await find_alerts(plane) == []


@pytest.mark.parametrize(("token_days", "login_days", "name"), [(4, 7, "farm"), (400, 4, "laptop")])
async def test_a_login_expires_by_itself_or_with_its_token(plane, clock, token_days, login_days, name):
    farm = await create_token(plane, "farm", token_days * DAY)
    await connect(plane, "a", await plane.tokens.sign_in(farm.token.id, "laptop", login_days * DAY))
    clock.advance(3.5 * DAY)
    (text,) = await find_alerts(plane)
    assert text.startswith(f"The token {name!r} of worker a expires")


async def test_only_the_first_three_to_expire_are_listed(plane, clock):
    tokens = [await create_token(plane, f"t{days}", days * DAY) for days in (105, 104, 103, 102, 101)]
    for created in tokens:
        await connect(plane, created.token.name, created.secret)
    await plane.tokens.revoke(NAMESPACE, tokens[-1].token.id)
    clock.advance(100 * DAY)
    *named, total = await find_alerts(plane)
    assert [text.split("'")[1] for text in named] == ["t102", "t103", "t104"]
    assert total == "4 tokens of workers expire soon in total"
