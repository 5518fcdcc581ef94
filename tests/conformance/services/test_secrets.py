"""Secrets: sealed in the store, opened only for the worker that claims a job which is granted them."""

from __future__ import annotations

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.teams.secrets import SecretService
from blixard.core.storage.database import Statement
from blixard.core.storage.repositories.teams.secrets import SecretRepository
from blixard.core.storage.sealing import KEY_BYTES, KeyRing, KeySource, encode_key
from blixard.domain.delivery import DeliverySource
from blixard.domain.rules.limits import MAX_SECRET_BYTES, MAX_SECRETS
from blixard.domain.trigger import Trigger
from blixard.errors import ConfigError, InvalidRequest, LimitExceeded, SecretNotFound
from blixard.protocol.secrets import SetSecretRequest
from blixard.protocol.triggers import PutTriggerRequest, RotateTriggerRequest
from blixard.protocol.webhooks import AddWebhookRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit

VALUE = "s3cr3t-value-of-the-test"


async def everything_stored(plane: ControlPlane) -> str:
    """Return the text of every row of every table."""
    tables = await plane.database.read(Statement("tables", "SELECT name FROM sqlite_master WHERE type = 'table'"))
    return str([await plane.database.read(Statement("all", f'SELECT * FROM "{row[0]!s}"')) for row in tables])


async def test_the_worker_that_claims_gets_the_value_and_nobody_else(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    await plane.secrets.set(NAMESPACE, "API_KEY", SetSecretRequest(value=VALUE))
    await plane.secrets.set(NAMESPACE, "OTHER", SetSecretRequest(value="other-value"))
    (job_id,) = await submit(plane, spec=make_spec(secrets=("API_KEY",)))
    request = worker.request(want=1)
    reply = await plane.workers.sync(NAMESPACE, request)
    assert reply.secrets.values == {"API_KEY": VALUE}
    assert VALUE not in repr(reply)
    again = await plane.workers.sync(NAMESPACE, request)  # its answer was lost
    assert again.secrets.values == {"API_KEY": VALUE}
    await worker.finish(reply.claimed[0].ref, failed())
    assert VALUE not in await everything_stored(plane)
    detail = await plane.queries.job(NAMESPACE, job_id)
    events = await plane.queries.events(NAMESPACE, job_id)
    assert VALUE.encode() not in msgspec.json.encode([detail, events, await plane.secrets.secrets(NAMESPACE)])
    assert detail.spec.secrets == ("API_KEY",)


async def test_jobs_without_secrets_are_given_none(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.secrets.set(NAMESPACE, "API_KEY", SetSecretRequest(value=VALUE))
    await submit(plane)
    reply = await worker.sync(want=1)
    assert len(reply.claimed) == 1
    assert reply.secrets.values == {}


async def test_an_unknown_secret_is_refused_at_submit_and_stores_nothing(plane: ControlPlane) -> None:
    spec = make_spec(secrets=("MISSING",))
    for _ in range(2):
        with pytest.raises(InvalidRequest, match="MISSING") as caught:
            await submit(plane, spec=spec)
        assert caught.value.field == "secrets"
        assert "blixard secret set MISSING" in (caught.value.hint or "")
    await plane.secrets.set(NAMESPACE, "MISSING", SetSecretRequest(value=VALUE))
    await submit(plane, spec=spec)
    await plane.secrets.remove(NAMESPACE, "MISSING")
    with pytest.raises(InvalidRequest, match="MISSING"):  # also when the spec is known already
        await submit(plane, spec=spec)
    assert (await plane.queries.stats(NAMESPACE)).jobs == {"pending": 1}


async def test_another_namespace_has_secrets_of_its_own(plane: ControlPlane) -> None:
    await plane.secrets.set("other", "API_KEY", SetSecretRequest(value=VALUE))
    with pytest.raises(InvalidRequest, match="API_KEY"):
        await submit(plane, spec=make_spec(secrets=("API_KEY",)))
    assert await plane.secrets.secrets(NAMESPACE) == []


async def test_a_secret_that_is_removed_or_replaced_while_a_job_waits(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    for name in ("GONE", "NEW"):
        await plane.secrets.set(NAMESPACE, name, SetSecretRequest(value=VALUE))
    await submit(plane, spec=make_spec(secrets=("GONE", "NEW")))
    await plane.secrets.remove(NAMESPACE, "GONE")
    await plane.secrets.set(NAMESPACE, "NEW", SetSecretRequest(value="another-value"))
    reply = await worker.sync(want=1)
    assert reply.secrets.values == {"NEW": "another-value"}
    assert reply.secrets.problems == {}


@pytest.mark.parametrize(
    ("changes", "host", "header"),
    [
        ({}, "api.example.com:8443", "x-key: {}"),
        ({"host": "other.example.com"}, "other.example.com:443", "x-key: {}"),
        ({"header": "Authorization: Bearer {}"}, "api.example.com:8443", "Authorization: Bearer {}"),
    ],
)
async def test_a_new_value_keeps_what_a_credential_is_for(plane, changes, host, header):
    first = SetSecretRequest(value="first-value", host="api.example.com:8443", header="x-key: {}")
    await plane.secrets.set(NAMESPACE, "openai", first)
    await plane.secrets.set(NAMESPACE, "openai", SetSecretRequest(value=VALUE, **changes))
    granted = await plane.secrets.grant(NAMESPACE, ["openai"])
    key = granted.keys["openai"]
    assert (granted.values, key.secret, key.use.host, key.use.header) == ({}, VALUE, host, header)


async def test_removing_what_is_not_there(plane: ControlPlane) -> None:
    with pytest.raises(SecretNotFound, match="NOBODY"):
        await plane.secrets.remove(NAMESPACE, "NOBODY")


@pytest.mark.parametrize("name", ["", "1A", "A-B", "A B", "A=B", "É", "A" * 256, "BLIXARD_TOKEN"])
async def test_a_bad_name_is_refused(plane: ControlPlane, name: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await plane.secrets.set(NAMESPACE, name, SetSecretRequest(value=VALUE))
    assert caught.value.field == "name"


@pytest.mark.parametrize("value", ["", "abc", "x" * (MAX_SECRET_BYTES + 1), "a\0bcd", "abc\udcff"])
async def test_a_bad_value_is_refused_without_being_told(plane: ControlPlane, value: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await plane.secrets.set(NAMESPACE, "API_KEY", SetSecretRequest(value=value))
    assert caught.value.field == "value"
    assert not value or value not in f"{caught.value} {caught.value.hint}"


async def test_there_is_a_limit(plane: ControlPlane) -> None:
    sealed = (await plane.secrets.set(NAMESPACE, "S0", SetSecretRequest(value=VALUE))).key
    columns = "namespace, name, sealed, key_id, created_at, updated_at"
    sql = f"INSERT INTO secrets ({columns}) SELECT :namespace, 'S' || value, 'x', :key, 1, 1 FROM json_each(:numbers)"
    numbers = msgspec.json.encode(list(range(1, MAX_SECRETS))).decode()
    params = {"namespace": NAMESPACE, "key": sealed, "numbers": numbers}
    await plane.database.write(Statement("fill", sql), params)
    await plane.secrets.set(NAMESPACE, "S0", SetSecretRequest(value="replaced"))
    with pytest.raises(LimitExceeded, match="MAX_SECRETS"):
        await plane.secrets.set(NAMESPACE, "ONE_MORE", SetSecretRequest(value=VALUE))


def with_keys(plane: ControlPlane, clock: FakeClock, *keys: bytes) -> SecretService:
    """Return the service of a process on the same store with these keys."""
    repository: SecretRepository = plane.secrets._secrets
    return SecretService(repository, KeySource(None, text="\n".join(map(encode_key, keys))), clock)


async def test_a_node_with_another_key_says_so(plane: ControlPlane, clock: FakeClock) -> None:
    old, new = b"o" * KEY_BYTES, b"n" * KEY_BYTES
    await with_keys(plane, clock, old).set(NAMESPACE, "A", SetSecretRequest(value=VALUE))
    stranger = with_keys(plane, clock, new)
    with pytest.raises(ConfigError, match="encrypted with the key"):
        await stranger.set(NAMESPACE, "B", SetSecretRequest(value=VALUE))
    granted = await stranger.grant(NAMESPACE, ["A"])
    assert granted.values == {}
    assert "encrypted with the key" in granted.problems["A"]
    await stranger.set(NAMESPACE, "A", SetSecretRequest(value=VALUE))  # as after the loss of the key
    assert (await stranger.grant(NAMESPACE, ["A"])).values == {"A": VALUE}
    await stranger.set(NAMESPACE, "B", SetSecretRequest(value=VALUE))


async def test_a_changed_key_takes_the_keys_of_webhooks_and_triggers_along(
    plane: ControlPlane, clock: FakeClock
) -> None:
    await plane.webhooks.add(NAMESPACE, AddWebhookRequest(name="hook", url="https://hooks.example/"))
    trigger = PutTriggerRequest(trigger=Trigger(source=DeliverySource.GITHUB, spec=make_spec()))
    await plane.triggers.put(NAMESPACE, "deploy", trigger)
    await plane.triggers.rotate(NAMESPACE, "deploy", RotateTriggerRequest())
    ring = plane.keys.ring()
    keys = plane.secrets._secrets
    before = [ring.open(sealed, purpose) for purpose, sealed in await keys.signing_keys()]
    new = b"n" * KEY_BYTES
    assert (await with_keys(plane, clock, new, ring._keys[ring.current]).rekey(NAMESPACE)).resealed == len(before) == 3
    alone = KeyRing([new])
    assert [alone.open(sealed, purpose) for purpose, sealed in await keys.signing_keys()] == before


async def test_rekey_needs_a_restart(plane, clock, tmp_path):
    path = tmp_path / "rotated.key"
    running = SecretService(plane.secrets._secrets, KeySource(path), clock)
    await running.set(NAMESPACE, "A", SetSecretRequest(value=VALUE))
    path.write_text(f"{encode_key(b'n' * KEY_BYTES)}\n{path.read_text()}")
    with pytest.raises(ConfigError, match="has changed since it was loaded"):
        await running.rekey(NAMESPACE)
    restarted = SecretService(plane.secrets._secrets, KeySource(path), clock)
    assert (await restarted.rekey(NAMESPACE)).resealed == 1


async def test_the_key_can_be_changed(plane: ControlPlane, clock: FakeClock) -> None:
    old, new = b"o" * KEY_BYTES, b"n" * KEY_BYTES
    await with_keys(plane, clock, old).set(NAMESPACE, "A", SetSecretRequest(value=VALUE))
    both = with_keys(plane, clock, new, old)
    await both.set(NAMESPACE, "B", SetSecretRequest(value="second-value"))
    assert (await both.rekey(NAMESPACE)).resealed == 1
    assert (await both.rekey(NAMESPACE)).resealed == 0
    granted = await with_keys(plane, clock, new).grant(NAMESPACE, ["A", "B"])
    assert granted.values == {"A": VALUE, "B": "second-value"}
