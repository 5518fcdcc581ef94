"""Tokens on every store: they have a limit, and ended ones go."""

from __future__ import annotations

import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.teams.tokens import E2B_PREFIX, MAX_LIFETIME_SECONDS
from blixard.errors import InvalidRequest, LimitExceeded, TokenNotFound, Unauthenticated
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenReply, CreateTokenRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE


async def create(plane: ControlPlane, made_by: int | None = None, **changes: object) -> CreateTokenReply:
    return await plane.tokens.create(
        NAMESPACE, CreateTokenRequest(name="t", scopes=[Scope.READ], **changes), made_by=made_by
    )


async def test_there_is_room_for_a_number_of_valid_tokens(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.core.storage.repositories.teams.tokens.MAX_TOKENS", 3)
    first, _, _ = [await create(plane), await create(plane, expires_in=60.0), await create(plane)]
    with pytest.raises(LimitExceeded, match="MAX_TOKENS"):
        await create(plane)
    clock.advance(61)
    await create(plane)
    with pytest.raises(LimitExceeded):
        await create(plane)
    await plane.tokens.revoke(NAMESPACE, first.token.id)
    await create(plane)


async def test_ended_tokens_go_when_they_are_too_old_to_be_listed(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.core.storage.repositories.teams.tokens.MAX_LISTED", 2)
    valid, maker, ended = await create(plane), await create(plane), await create(plane)
    clock.advance(1)
    actor = (await plane.tokens.authenticate(maker.secret)).actor
    made = await create(plane, made_by=actor)
    for token in (maker, ended):
        await plane.tokens.revoke(NAMESPACE, token.token.id)
    for _ in range(3):
        clock.advance(1)
        await create(plane)
    for token in (valid, made):
        await plane.tokens.authenticate(token.secret)
    assert (await plane.tokens.revoke(NAMESPACE, maker.token.id)).id == maker.token.id, "others are found by it"
    with pytest.raises(TokenNotFound):
        await plane.tokens.revoke(NAMESPACE, ended.token.id)


@pytest.mark.parametrize("seconds", [0, MAX_LIFETIME_SECONDS + 1])
async def test_lifetime_is_bounded(plane, seconds):
    with pytest.raises(InvalidRequest, match="expires_in"):
        await create(plane, expires_in=seconds)


async def test_an_expired_login_asks_to_sign_in_again(plane, clock):
    owner = await create(plane)
    login = await plane.tokens.sign_in(owner.token.id, "browser", 60)
    clock.advance(60)
    with pytest.raises(Unauthenticated) as caught:
        await plane.tokens.authenticate(login)
    assert caught.value.hint == "sign in again"


async def test_signing_in_keeps_revoked_tokens(plane):
    owner = await create(plane)
    other = await create(plane)
    revoked = await plane.tokens.revoke(NAMESPACE, other.token.id)
    await plane.tokens.sign_in(owner.token.id, "browser", 60)
    assert revoked in await plane.tokens.tokens(NAMESPACE)


@pytest.mark.parametrize(
    ("name", "scopes", "field"),
    [
        ("", [Scope.READ], "name"),
        ("x" * 256, [Scope.READ], "name"),
        ("a\nb", [Scope.READ], "name"),
        ("t", [], "scopes"),
    ],
    ids=["empty", "long", "newline", "no scope"],
)
async def test_a_token_needs_a_name_and_a_scope(plane, name, scopes, field):
    with pytest.raises(InvalidRequest) as caught:
        await plane.tokens.create(NAMESPACE, CreateTokenRequest(name=name, scopes=scopes))
    assert caught.value.field == field


async def test_an_e2b_key_is_refused_as_a_token(plane):
    with pytest.raises(Unauthenticated, match="only on the E2B port"):
        await plane.tokens.authenticate(E2B_PREFIX + "0" * 64)


async def test_only_its_namespace_lists_and_revokes_a_token(plane):
    made = await create(plane)
    assert await plane.tokens.tokens("other") == []
    with pytest.raises(TokenNotFound):
        await plane.tokens.revoke("other", made.token.id)
    await plane.tokens.authenticate(made.secret)


async def test_signing_out_ends_only_that_login(plane):
    made = await create(plane)
    first, second = [await plane.tokens.sign_in(made.token.id, "browser", 60) for _ in range(2)]
    await plane.tokens.sign_out((await plane.tokens.authenticate(first)).token_id)
    await plane.tokens.sign_out(made.token.id)
    await plane.tokens.authenticate(second)
    with pytest.raises(Unauthenticated):
        await plane.tokens.authenticate(first)


async def test_an_actor_lists_the_valid_tokens_that_it_made(plane, clock):
    actor = (await plane.tokens.authenticate((await create(plane)).secret)).actor
    valid = await create(plane, actor)
    await create(plane, actor, expires_in=1)
    await plane.tokens.revoke(NAMESPACE, (await create(plane, actor)).token.id)
    clock.advance(1)
    made = await plane._core.repositories.tokens.list_by_creator(actor, clock.now())
    assert [token.id for token in made] == [valid.token.id]
