"""The beginning and the end of a session."""

import pytest

from tests.dashboard.visitor import Visitor


async def create_secret(api, *scopes):
    return (await api.token(*scopes))["Authorization"].removeprefix("Bearer ")


async def test_logging_out_ends_all_copies_of_the_cookie_but_no_other_session(api):
    secret = await create_secret(api, "read")
    user, copy, other = Visitor(api), Visitor(api), Visitor(api)
    page = await user.log_in(secret)
    await other.log_in(secret)
    copy.client.cookies.update(user.client.cookies)
    assert (await copy.open("jobs")).status == 200
    await user.submit(page.form("logout"))
    assert [(await each.open("jobs")).status for each in (user, copy, other)] == [401, 401, 200]
    assert (await user.log_in(secret)).status == 200


@pytest.mark.parametrize("scope", ["worker", "submit"])
async def test_a_token_that_may_not_read_cannot_log_in(api, scope):
    page = await Visitor(api).log_in(await create_secret(api, scope))
    assert page.status == 401
    assert "cannot use the dashboard" in page.text


async def test_whoever_creates_the_first_token_stays_logged_in(api):
    owner = Visitor(api)
    await owner.open(api.context.sign_in_links.create())
    form = (await owner.open("settings")).form("tokens")
    assert (await owner.submit(form, name="first", role="viewer")).status == 200
    assert "first" in (await owner.open("settings")).text
