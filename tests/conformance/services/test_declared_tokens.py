"""Tokens from ``server.declared_tokens``, on every store."""

import pytest
from msgspec.structs import replace

from blixard.config.declared_tokens import DeclaredToken
from blixard.core.services.teams.declared_tokens import apply_declared_tokens, read_declared_tokens
from blixard.errors import Unauthenticated
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest

FIRST, SECOND = "blx_" + "a" * 43, "blx_" + "b" * 43
ORDINARY = CreateTokenRequest(name="ci", scopes=(Scope.READ,))


@pytest.fixture
def declare(plane, clock, tmp_path):
    async def apply(role="viewer", **secrets):
        for name, secret in secrets.items():
            (tmp_path / name).write_text(secret)
        entries = [DeclaredToken(name=name, role=role, file=str(tmp_path / name)) for name in secrets]
        await apply_declared_tokens(plane, read_declared_tokens(entries, clock.now()))

    return apply


async def assert_rejected(plane, *secrets):
    for secret in secrets:
        with pytest.raises(Unauthenticated):
            await plane.tokens.authenticate(secret)


async def test_entries_are_added_changed_removed_and_restored(plane, declare):
    ordinary = await plane.tokens.create("default", ORDINARY)
    await declare(ci=FIRST, web=SECOND)
    assert (await plane.tokens.authenticate(FIRST)).scopes == {Scope.READ}
    await declare("worker", ci=SECOND, web=FIRST)
    swapped = await plane.tokens.authenticate(FIRST)
    assert (swapped.name, swapped.scopes) == ("web", {Scope.WORKER})
    await declare()
    await assert_rejected(plane, FIRST, SECOND)
    await declare(ci=FIRST)
    assert await plane.tokens.authenticate(FIRST)
    assert await plane.tokens.authenticate(ordinary.secret)
    assert len(await plane.tokens.tokens("default")) == 3


async def test_rotation_keeps_the_id_and_ends_logins(plane, declare):
    await declare(ci=FIRST)
    before = await plane.tokens.authenticate(FIRST)
    login = await plane.tokens.sign_in(before.token_id, "browser", 60)
    await declare(ci=SECOND)
    assert await plane.tokens.authenticate(SECOND) == replace(before, digest=plane.tokens.hash_token(SECOND))
    await assert_rejected(plane, FIRST, login)


async def test_a_revoked_secret_stays_revoked(plane, declare, clock, monkeypatch):
    monkeypatch.setattr("blixard.core.storage.repositories.teams.tokens.MAX_LISTED", 0)
    await declare(ci=FIRST)
    await plane.tokens.revoke("default", (await plane.tokens.authenticate(FIRST)).token_id)
    await plane.tokens.create("default", ORDINARY)  # prunes revoked tokens
    for secrets in ({"ci": FIRST}, {}, {"ci": SECOND}, {"ci": FIRST}, {"ci": SECOND}):
        await declare(**secrets)
        await assert_rejected(plane, FIRST)
    assert await plane.tokens.authenticate(SECOND)


async def test_unchanged_entries_need_no_write(plane, declare, monkeypatch):
    await declare(ci=FIRST)
    with monkeypatch.context() as patch:
        patch.setattr(plane.database, "transaction", None)
        await declare(ci=FIRST)


async def test_changes_are_audited(plane, declare):
    for secrets in ({"ci": FIRST, "web": SECOND}, {"ci": FIRST}, {"ci": FIRST}, {"ci": SECOND}):
        await declare(**secrets)
    entries = await plane.audit.entries("default", after=0)
    changes = [f"{entry.action} {entry.subject}" for entry in entries]
    assert changes == ["declare_token ci", "declare_token web", "revoke_token web", "declare_token ci"]
    assert {entry.actor for entry in entries} == {"server.declared_tokens"}


async def test_a_new_entry_does_not_inherit_the_id_of_a_removed_one(plane, declare):
    await declare(ci=FIRST)
    removed = await plane.tokens.authenticate(FIRST)
    await declare(web=SECOND)
    assert (await plane.tokens.authenticate(SECOND)).token_id != removed.token_id


async def test_a_renamed_secret_keeps_its_id(plane, declare):
    await declare(ci=FIRST)
    before = await plane.tokens.authenticate(FIRST)
    await declare(ci=SECOND, old=FIRST)
    assert (await plane.tokens.authenticate(FIRST)).token_id == before.token_id


async def test_a_missing_namespace_is_created_once(plane, clock, tmp_path):
    (tmp_path / "ci").write_text(FIRST)
    entry = DeclaredToken(name="ci", role="viewer", file=str(tmp_path / "ci"), namespace="shop")
    for _ in range(2):
        await apply_declared_tokens(plane, read_declared_tokens([entry], clock.now()))
    assert "shop" in await plane.namespaces.list_names()
    assert (await plane.tokens.authenticate(FIRST)).namespace == "shop"
