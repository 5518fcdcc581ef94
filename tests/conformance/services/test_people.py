"""People who sign in: what a provider's word and the members of namespaces add up to, and how long it lasts."""

from __future__ import annotations

import hashlib

import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.teams.sign_ins import LOGIN_SECONDS
from blixard.core.services.teams.tokens import SESSION_SECONDS, new_secret
from blixard.domain.person import KnownPerson, MemberKind
from blixard.errors import NotAMember, NotFound, Unauthenticated
from blixard.protocol.people import RemoveMemberRequest, SetMemberRequest, SetPersonRequest
from blixard.protocol.route import AccessRole, Scope
from blixard.protocol.sign_ins import BeginSignInRequest, SignInState
from blixard.protocol.tokens import CreateTokenRequest
from blixard.testing.clock import FakeClock

ADA = KnownPerson(issuer="https://login.example", subject="1", name="ada", email="ada@acme.example", groups=("eng",))


async def _let_in(plane: ControlPlane, kind: MemberKind, name: str, role: AccessRole) -> None:
    await plane.people.set_member("default", SetMemberRequest(kind=kind, name=name, role=role))


async def _log_in(plane: ControlPlane, by: str) -> str:
    """Return the token of a program that is confirmed with another one."""
    secret = new_secret()
    digest = hashlib.sha256(secret.encode()).hexdigest()
    begun = await plane.sign_ins.begin(BeginSignInRequest(digest=digest, client="laptop"), "192.0.2.1")
    assert (await plane.sign_ins.state(digest)).state is SignInState.WAITING
    await plane.sign_ins.confirm(begun.code, (await plane.tokens.authenticate(by)).token_id)
    assert (await plane.sign_ins.state(digest)).state is SignInState.CONFIRMED
    with pytest.raises(NotFound):
        await plane.sign_ins.find(begun.code)
    return secret


async def test_roles_add_up_and_a_change_holds_at_once(plane: ControlPlane) -> None:
    await _let_in(plane, MemberKind.GROUP, "eng", AccessRole.VIEWER)
    await _let_in(plane, MemberKind.PERSON, "ada@acme.example", AccessRole.EDITOR)
    await plane.people.register_login(ADA)
    secret = await plane.tokens.sign_in(ADA.id, "dashboard", SESSION_SECONDS)
    rights = await plane.tokens.authenticate(secret)
    assert (rights.name, rights.namespace, rights.scopes) == ("ada", "default", {Scope.READ, Scope.SUBMIT})
    assert rights.actor is not None
    await _let_in(plane, MemberKind.GROUP, "eng", AccessRole.ADMIN)
    assert (await plane.tokens.authenticate(secret)).scopes == {Scope.OWNER}
    await plane.people.set_person("default", SetPersonRequest(name=ADA.id, is_disabled=True))
    with pytest.raises(Unauthenticated):
        await plane.tokens.authenticate(secret)
    with pytest.raises(NotAMember):
        await plane.people.register_login(
            KnownPerson(issuer="i", subject="2", name="bob", email="ada@acme.example", groups=())
        )


async def test_a_login_on_the_command_line_does_not_outlast_what_confirmed_it(
    plane: ControlPlane, clock: FakeClock
) -> None:
    await _let_in(plane, MemberKind.GROUP, "eng", AccessRole.VIEWER)
    await plane.people.register_login(ADA)
    browser = await plane.tokens.sign_in(ADA.id, "dashboard", SESSION_SECONDS)
    laptop = await _log_in(plane, browser)
    clock.advance(SESSION_SECONDS)
    with pytest.raises(Unauthenticated, match="expired"):
        await plane.tokens.authenticate(browser)
    other = await _log_in(plane, laptop)  # as long as the first, and no longer
    clock.advance(LOGIN_SECONDS - SESSION_SECONDS)
    for secret in (laptop, other):
        with pytest.raises(Unauthenticated, match="expired"):
            await plane.tokens.authenticate(secret)


async def test_a_login_that_races_with_disabling_is_refused(plane):
    await _let_in(plane, MemberKind.GROUP, "eng", AccessRole.VIEWER)
    await plane.people.register_login(ADA)
    await plane.people.set_person("default", SetPersonRequest(name=ADA.id, is_disabled=True))
    secret = await plane.tokens.sign_in(ADA.id, "dashboard", SESSION_SECONDS)
    with pytest.raises(Unauthenticated, match="sign-in is not valid"):
        await plane.tokens.authenticate(secret)


async def test_removing_a_member_keeps_the_others(plane):
    for name in ("eng", "ops"):
        await _let_in(plane, MemberKind.GROUP, name, AccessRole.VIEWER)
    await plane.people.remove_member("default", RemoveMemberRequest(kind=MemberKind.GROUP, name="eng"))
    assert [member.name for member in await plane.people.members("default")] == ["ops"]


async def test_an_unknown_token_confirms_no_login(plane):
    digest = hashlib.sha256(b"secret").hexdigest()
    begun = await plane.sign_ins.begin(BeginSignInRequest(digest=digest, client="laptop"), "192.0.2.1")
    with pytest.raises(Unauthenticated):
        await plane.sign_ins.confirm(begun.code, "token_unknown")
    assert (await plane.sign_ins.state(digest)).state is SignInState.WAITING


async def test_a_denial_during_confirmation_wins(plane, monkeypatch):
    find = plane.sign_ins.find

    async def find_and_deny(code):
        pending = await find(code)
        await plane.sign_ins.deny(code)
        return pending

    token = await plane.tokens.create("default", CreateTokenRequest(name="ci", scopes=(Scope.READ,)))
    monkeypatch.setattr(plane.sign_ins, "find", find_and_deny)
    with pytest.raises(NotFound, match="no longer pending"):
        await _log_in(plane, token.secret)


async def test_revoking_a_mistyped_name_fails(plane):
    await _let_in(plane, MemberKind.GROUP, "eng", AccessRole.VIEWER)
    with pytest.raises(NotFound, match="no role"):
        await plane.people.remove_member("default", RemoveMemberRequest(kind=MemberKind.GROUP, name="egn"))
    with pytest.raises(NotFound, match="no user"):
        await plane.people.set_person("default", SetPersonRequest(name="aad@acme.example", is_disabled=True))
