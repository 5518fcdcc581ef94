"""Sign-in at a provider: who comes out of it, and which of its tokens are refused."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import flask
import pytest

from blixard.config.section import InvalidSettings
from blixard.config.settings import LoginSettings
from blixard.domain.person import KnownPerson
from blixard.errors import ConfigError, LoginFailed, Unavailable
from blixard.server.api.auth import identity_provider
from blixard.server.api.auth.identity_provider import IdentityProvider, find_claim
from tests.identity import Claims, Forge, RunningProvider, run_provider

pytestmark = pytest.mark.integration

BACK = "http://127.0.0.1:3020/ui/signed-in"
ADA = {
    "email": "Ada@acme.example",
    "email_verified": True,
    "groups": ["data-eng", "all"],
    "realm_access": {"roles": ["r"]},
}


@pytest.fixture(scope="module")
def running() -> Iterator[RunningProvider]:
    with run_provider(
        ada=ADA,
        bob={"email": "ada@acme.example", "preferred_username": "bob", "groups": "one"},
        eve={"_claim_names": {"groups": "src1"}},
    ) as provider:
        yield provider


@pytest.fixture
async def provider(running: RunningProvider) -> AsyncIterator[IdentityProvider]:
    running.forge, running.changes_keys = None, False
    made = _provider(running)
    yield made
    running.forge, running.overrides = None, {}
    await made.close()


def _provider(running: RunningProvider, **settings: object) -> IdentityProvider:
    return IdentityProvider(LoginSettings(issuer=running.issuer, client_id="blixard", client_secret="s+%:", **settings))


async def _sign_in(provider: IdentityProvider, running: RunningProvider, who: str = "ada") -> KnownPerson:
    address, begun = await provider.begin(BACK)
    return await provider.finish(running.sign_in(address, who), begun)


async def test_a_person_is_known_by_issuer_and_subject(provider: IdentityProvider, running: RunningProvider) -> None:
    ada, bob = await _sign_in(provider, running), await _sign_in(provider, running, "bob")
    assert ada == KnownPerson(
        issuer=running.issuer,
        subject="ada",
        name="Ada@acme.example",
        email="ada@acme.example",
        groups=("data-eng", "all"),
    )
    assert (bob.name, bob.email, bob.groups) == ("bob", None, ("one",))  # its address is not verified
    assert ada.id == (await _sign_in(provider, running)).id != bob.id


async def test_the_browser_takes_no_secret_along(provider: IdentityProvider) -> None:
    address, begun = await provider.begin(BACK)
    query = parse_qs(urlsplit(address).query)
    assert query["code_challenge_method"] == ["S256"]
    assert begun.verifier not in address
    assert (await provider.begin(BACK))[1].state != begun.state


def _change(**changed: object) -> Forge:
    return lambda claims, signer: signer.sign({**claims, **changed})


def _exchange_body(claims: Claims, signer: object) -> str:
    head, _, signature = signer.sign(claims).split(".")
    body = signer.sign({**claims, "sub": "root"}).split(".")[1]
    return f"{head}.{body}.{signature}"


def _sign_with_public_key(claims: Claims, signer: object) -> str:
    """What a library accepts that lets the token choose how it is checked."""
    import jwt

    key = jwt.Key.load("the provider's public key, which everybody knows", "HS256")
    return jwt.encode(claims, key, "HS256", headers={"kid": signer.name})


def _sign_not_at_all(claims: Claims, signer: object) -> str:
    import jwt

    return jwt.encode(claims, None, "none", headers={"kid": signer.name})


def _rename_way(token: str, algorithm: str) -> str:
    head, rest = token.split(".", maxsplit=1)
    header = json.loads(base64.urlsafe_b64decode(head + "=="))
    changed = base64.urlsafe_b64encode(json.dumps({**header, "alg": algorithm}).encode()).rstrip(b"=").decode()
    return f"{changed}.{rest}"


FALSE = {
    "changed content": _exchange_body,
    "a strange key": lambda claims, signer: signer.sign_as_stranger(claims),
    "an unknown key": lambda claims, signer: signer.sign(claims, kid="other"),
    "alg none": _sign_not_at_all,
    "a symmetric key": _sign_with_public_key,
    "a way that does not fit the key": lambda claims, signer: _rename_way(signer.sign(claims), "ES256"),
    "expired": _change(exp=int(time.time()) - 600),
    "made in the future": lambda claims, signer: signer.sign({**claims, "iat": int(time.time()) + 600}),
    "another audience": _change(aud="other"),
    "several audiences": _change(aud=["blixard", "other"]),
    "issued for another application": _change(azp="other"),
    "another issuer": _change(iss="https://evil.example"),
    "part of the issuer": lambda claims, signer: signer.sign({**claims, "iss": claims["iss"][:-2]}),
    "a numeric subject": _change(sub=7),
    "another nonce": _change(nonce="x"),
    "no nonce": lambda claims, signer: signer.sign({k: v for k, v in claims.items() if k != "nonce"}),
    "no end": lambda claims, signer: signer.sign({k: v for k, v in claims.items() if k != "exp"}),
    "no token": lambda claims, signer: "blixard",
}


@pytest.mark.parametrize("what", FALSE)
async def test_false_tokens_are_refused(provider: IdentityProvider, running: RunningProvider, what: str) -> None:
    running.forge = FALSE[what]
    with pytest.raises(LoginFailed):
        await _sign_in(provider, running)
    running.forge = _change()  # signed again, and otherwise as it was
    assert (await _sign_in(provider, running)).subject == "ada"


async def test_keys_may_change(provider: IdentityProvider, running: RunningProvider) -> None:
    await _sign_in(provider, running)
    running.changes_keys = True
    assert (await _sign_in(provider, running)).subject == "ada"


async def test_an_answer_counts_for_its_own_sign_in_and_once(
    provider: IdentityProvider, running: RunningProvider
) -> None:
    address, begun = await provider.begin(BACK)
    answer = running.sign_in(address, "ada")
    _, other = await provider.begin(BACK)
    for changed, kept in (({**answer, "state": "x"}, begun), ({"code": answer["code"]}, begun), (answer, other)):
        with pytest.raises(LoginFailed, match="does not match this sign-in"):
            await provider.finish(changed, kept)
    with pytest.raises(LoginFailed, match="denied"):
        await provider.finish(running.sign_in(address, "ada", action="deny") | {"state": begun.state}, begun)
    assert (await provider.finish(answer, begun)).subject == "ada"
    with pytest.raises(LoginFailed, match="rejected the authorization code"):
        await provider.finish(answer, begun)


async def test_groups_may_stand_deeper_and_may_be_left_out(running: RunningProvider) -> None:
    entra = _provider(running)
    assert (await _sign_in(entra, running, "eve")).groups is None
    await entra.close()
    provider = _provider(running, groups_claim="realm_access.roles")
    assert (await _sign_in(provider, running)).groups == ("r",)
    assert (await _sign_in(provider, running, "bob")).groups == ()
    await provider.close()
    assert find_claim({"https://acme.example/groups": ["a"]}, "https://acme.example/groups") == ["a"]
    assert find_claim({"a": "b"}, "a.b.c") is None


async def test_a_provider_that_is_away_or_another_one_is_named() -> None:
    away = IdentityProvider(LoginSettings(issuer="http://127.0.0.1:9", client_id="blixard"))
    with pytest.raises(Unavailable, match="cannot reach the identity provider"):
        await away.begin(BACK)
    await away.close()


async def test_the_issuer_must_be_written_as_the_provider_does(running: RunningProvider) -> None:
    wrong = IdentityProvider(LoginSettings(issuer=f"{running.issuer}/", client_id="blixard"))
    with pytest.raises(LoginFailed, match="the provider's issuer is"):
        await wrong.begin(BACK)
    await wrong.close()


def test_settings_that_cannot_work_are_refused(tmp_path: Path) -> None:
    for wrong in ({"issuer": "https://a.example"}, {"client_id": "x"}, {"issuer": "a.example"}):
        with pytest.raises(InvalidSettings):
            LoginSettings(**wrong)
    with pytest.raises(ConfigError, match="without HTTPS"):
        IdentityProvider(LoginSettings(issuer="http://login.example", client_id="x"))
    open_file = tmp_path / "secret"
    open_file.write_text("s")
    open_file.chmod(0o644)
    for path in (open_file, tmp_path / "none"):
        with pytest.raises(ConfigError, match="client_secret_file"):
            IdentityProvider(LoginSettings(issuer="https://a.example", client_id="x", client_secret_file=path))


def _only(**kept):
    """Return a forge for ID tokens that say nothing about the user but ``kept``."""
    needed = ("iss", "sub", "aud", "exp", "iat", "nonce")
    return lambda claims, signer: signer.sign({name: claims[name] for name in needed} | kept)


@pytest.mark.parametrize(
    ("token", "userinfo", "expected"),
    [
        ({"email": "boss@a.example"}, {"email": "me@a.example", "email_verified": True}, None),
        ({"email_verified": True}, {"email": "boss@a.example"}, None),
        ({"email": "me@a.example", "email_verified": False}, {"email": "me@a.example", "email_verified": True}, None),
        ({"email": "Me@a.example"}, {"email": "me@a.example", "email_verified": True}, "me@a.example"),
        ({}, {"email": "me@a.example", "email_verified": True}, "me@a.example"),
    ],
)
async def test_email_verified_vouches_only_for_the_address_next_to_it(provider, running, token, userinfo, expected):
    running.forge = _only(**token)
    running.overrides["userinfo"] = lambda *_: {"sub": "ada", **userinfo}
    person = await _sign_in(provider, running)
    assert (person.email, "email_verified" in person.email_problem) == (expected, expected is None)


@pytest.mark.parametrize(
    ("claims", "counts"),
    [
        ({"email": "ada@acme.example"}, False),
        ({"email": "ada@notgmail.com"}, False),
        ({"email": "ada@acme.example", "hd": "acme.example"}, True),
        ({"email": "ada@gmail.com"}, True),
    ],
)
async def test_google_vouches_only_for_addresses_that_it_hosts(provider, running, monkeypatch, claims, counts):
    monkeypatch.setattr(identity_provider, "GOOGLE", running.issuer)
    running.forge = _change(**claims)
    person = await _sign_in(provider, running)
    assert (person.email is not None, "personal Google account" not in person.email_problem) == (counts, counts)


async def test_userinfo_may_be_a_signed_jwt(provider, running):
    running.forge = _only()
    running.overrides["userinfo"] = lambda claims, signer: signer.sign(claims)
    assert (await _sign_in(provider, running)).groups == ("data-eng", "all")


@pytest.mark.parametrize(
    "failure",
    [
        lambda claims, signer: ("", 401),
        lambda claims, signer: (claims, 500),
        lambda claims, signer: {**claims, "sub": "bob"},
        lambda claims, signer: "<html>",
        lambda claims, signer: signer.sign_as_stranger(claims),
        lambda claims, signer: signer.sign({**claims, "aud": "other"}),
    ],
)
async def test_without_userinfo_only_the_token_counts(provider, running, failure):
    running.overrides["userinfo"] = failure
    assert (await _sign_in(provider, running)).groups == ("data-eng", "all")
    running.forge = _only()
    person = await _sign_in(provider, running)
    assert (person.groups, person.email, "userinfo" in person.userinfo_problem) == (None, None, True)


async def test_hs256_is_rejected_with_the_way_out(provider, running):
    running.forge = _sign_with_public_key
    with pytest.raises(LoginFailed, match="HS256") as caught:
        await _sign_in(provider, running)
    assert "select a signing key" in caught.value.hint


async def test_a_new_key_may_have_the_name_of_the_old_one(provider, running):
    running.forge = lambda claims, signer: signer.sign(claims, kid="same")
    running.overrides["jwks"] = lambda found, _: {"keys": [{**key, "kid": "same"} for key in found["keys"]]}
    await _sign_in(provider, running)
    running.changes_keys = True
    assert (await _sign_in(provider, running)).subject == "ada"


async def test_entra_lists_an_applications_own_key_on_request(provider, running):
    running.forge = _change(tid="tenant")
    running.overrides["jwks"] = lambda keys, _: keys if flask.request.args.get("appid") == "blixard" else {"keys": []}
    assert (await _sign_in(provider, running)).subject == "ada"


async def test_entras_common_issuer_is_explained(provider, running):
    running.overrides["openid-configuration"] = lambda facts, _: {
        **facts,
        "issuer": "https://e.example/{tenantid}/v2.0",
    }
    with pytest.raises(LoginFailed, match="all tenants") as caught:
        await provider.begin(BACK)
    assert "https://e.example/TENANT-ID/v2.0" in caught.value.hint


async def test_the_setting_chooses_the_scopes(running):
    provider = _provider(running, scopes=("groups", "roles"))
    address, begun = await provider.begin(BACK)
    assert parse_qs(urlsplit(address).query)["scope"] == ["openid groups roles"]
    answer = {"error": "invalid_scope", "state": begun.state}
    assert not provider.has_refused_optional_scope(answer, begun)
    with pytest.raises(LoginFailed, match="invalid_scope") as caught:
        await provider.finish(answer, begun)
    assert "login.scopes" in caught.value.hint
    await provider.close()


async def test_a_cookie_from_one_sign_in_is_not_sent_with_the_next(provider, running):
    cookies = []

    def set_cookie(answer, _):
        cookies.append(flask.request.headers.get("Cookie"))
        return answer, {"Set-Cookie": "person=ada; Path=/"}

    running.overrides = {"token": set_cookie}
    for who in ("ada", "bob"):
        await _sign_in(provider, running, who)
    assert cookies == [None, None]


@pytest.mark.parametrize(
    ("endpoint", "response", "error", "message"),
    [
        ("openid-configuration", {}, LoginFailed, "not a valid discovery document"),
        ("openid-configuration", "<html>", Unavailable, "non-JSON"),
        ("jwks", ({}, 503), Unavailable, "status 503"),
        ("jwks", " " * (identity_provider.MAX_RESPONSE_BYTES + 1), Unavailable, "larger than"),
    ],
    ids=["incomplete", "html", "down", "too large"],
)
async def test_a_bad_response_signs_nobody_in(provider, running, endpoint, response, error, message):
    running.overrides[endpoint] = lambda *_: response
    with pytest.raises(error, match=message):
        await _sign_in(provider, running)


async def test_groups_are_limited(provider, running):
    running.forge = _change(groups=[str(number) for number in range(identity_provider.MAX_GROUPS + 1)])
    with pytest.raises(LoginFailed, match="the limit is"):
        await _sign_in(provider, running)


@pytest.mark.parametrize("plain", ["authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint"])
async def test_an_https_issuer_needs_https_endpoints(monkeypatch, plain):
    issuer = "https://login.example"
    document = dict.fromkeys(["issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"], issuer)

    async def respond(*_):
        return 200, document | {plain: "http://login.example"}

    provider = IdentityProvider(LoginSettings(issuer=issuer, client_id="blixard"))
    monkeypatch.setattr(provider, "_request_json", respond)
    with pytest.raises(LoginFailed, match="do not use HTTPS"):
        await provider.begin(BACK)
