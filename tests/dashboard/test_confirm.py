"""`blixard login`: a program gets a token that somebody confirms in the dashboard."""

from __future__ import annotations

import hashlib

import pytest

from blixard.core.services.teams.tokens import new_secret
from blixard.core.storage.repositories.teams import sign_ins
from tests.unit.server.api.harness import Api

UI = "http://127.0.0.1:3020/ui/"
OURS = {"Sec-Fetch-Site": "same-origin"}


async def _begin(api: Api) -> tuple[dict[str, str], str, str]:
    """Return the headers that the program will use, the digest of its token, and its code."""
    secret = new_secret()
    digest = hashlib.sha256(secret.encode()).hexdigest()
    answer = await api.tcp.post("/sign-in", json={"digest": digest, "client": "ada@<b>laptop"})
    assert answer.status_code == 201, answer.text
    return {"Authorization": f"Bearer {secret}"}, digest, answer.json()["code"]


async def _state(api: Api, digest: str) -> str:
    state: str = (await api.tcp.post("/sign-in/token", json={"digest": digest})).json()["state"]
    return state


async def test_a_program_is_signed_in_once_somebody_confirms_its_code(api: Api) -> None:
    owner = await api.token("read")
    program, digest, code = await _begin(api)
    assert await _state(api, digest) == "waiting"
    assert (await api.tcp.get("/whoami", headers=program)).status_code == 401
    assert (await api.tcp.get(UI + "confirm", params={"code": code})).status_code == 401  # not without a login
    page = (await api.tcp.get(UI + "confirm", params={"code": code.lower().replace("-", " ")}, headers=owner)).text
    assert code in page
    assert "ada@&lt;b&gt;laptop" in page
    for _ in range(2):  # the second time, nothing waits
        done = await api.tcp.post(UI + "confirm", data={"code": code}, headers={**owner, **OURS})
    assert done.status_code == 404
    assert await _state(api, digest) == "confirmed"
    told = (await api.tcp.get("/whoami", headers=program)).json()
    assert (told["name"], told["scopes"]) == ("t", ["read"])
    log = (await api.trusted.get("/audit")).json()
    assert [(e["actor"], e["subject"]) for e in log if e["action"] == "confirm_sign_in"] == [("t", "ada@<b>laptop")]
    assert len((await api.trusted.get("/tokens")).json()) == 1  # lists have no sign-ins


async def test_it_ends_with_the_token_and_by_itself(api: Api) -> None:
    owner = await api.token("admin")
    programs = []
    for _ in range(2):
        program, _, code = await _begin(api)
        await api.tcp.post(UI + "confirm", data={"code": code}, headers={**owner, **OURS})
        programs.append(program)
    assert (await api.tcp.delete("/sign-in", headers=programs[0])).status_code == 204
    assert [(await api.tcp.get("/jobs", headers=each)).status_code for each in programs] == [401, 200]
    (token,) = (await api.trusted.get("/tokens")).json()
    assert (await api.tcp.delete("/sign-in", headers=owner)).status_code == 204  # it belongs to no sign-in, and stays
    await api.tcp.delete(f"/tokens/{token['id']}", headers=programs[1])
    assert (await api.tcp.get("/jobs", headers=programs[1])).status_code == 401


async def test_a_refused_or_old_code_is_over(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    owner = await api.token("read")
    _, refused, code = await _begin(api)
    await api.tcp.post(UI + "confirm/refuse", data={"code": code}, headers={**owner, **OURS})
    _, old, code = await _begin(api)
    later = api.plane.clock.now() + 601_000_000
    monkeypatch.setattr(api.plane.clock, "now", lambda: later, raising=False)
    assert (await api.tcp.post(UI + "confirm", data={"code": code}, headers={**owner, **OURS})).status_code == 404
    assert [await _state(api, digest) for digest in (refused, old)] == ["over", "over"]


async def test_few_may_wait(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    body = {"digest": "0" * 64, "client": "x"}
    assert (await api.tcp.post("/sign-in", json=body)).status_code == 409  # nobody needs a token here
    await api.token("read")
    monkeypatch.setattr(sign_ins, "MAX_SIGN_INS_PER_ADDRESS", 1)
    codes = {(await api.tcp.post("/sign-in", json=body)).json()["code"] for _ in range(2)}
    assert len(codes) == 1  # a repetition
    assert (await api.tcp.post("/sign-in", json={**body, "digest": "1" * 64})).status_code == 413
    assert (await api.tcp.post("/sign-in", json={**body, "digest": "x"})).status_code == 400
