"""A store whose encryption key is missing, as after a restore."""

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.guards.keys import RECHECK_SECONDS, KeyGuard
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.errors import ConfigError, Unauthenticated
from blixard.protocol.secrets import SetSecretRequest
from tests.conformance.services.conftest import STORES, make_store
from tests.conformance.services.receiver import Receiver
from tests.conformance.services.worker import NAMESPACE, make_spec, submit
from tests.support.webhooks import add, send

VALUE = SetSecretRequest(value="s3cr3t-value")
DAY = 86400


@pytest.fixture(params=STORES)
async def plane(request, tmp_path, clock):
    config = ControlPlaneConfig(data_dir=tmp_path, allow_private_webhooks=True, lease_seconds=DAY)
    stores = make_store(request.param, tmp_path), LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    plane = build_control_plane(*stores, config, clock)
    await plane.open()
    yield plane
    await plane.close()


def lose_key(plane, directory):
    plane.keys._ring = None  # as after a restart
    return (directory / "secret.key").rename(directory / "kept.key")


async def list_alerts(plane):
    return [alert.code for alert in await plane.alerts.find(NAMESPACE)]


@pytest.mark.parametrize("is_found", [True, False])
async def test_job_waits(plane, worker, clock, tmp_path, is_found):
    await plane.secrets.set(NAMESPACE, "A", VALUE)
    (waiting,) = await submit(plane, spec=make_spec(secrets=("A",)))
    (other,) = await submit(plane)
    kept = lose_key(plane, tmp_path)
    guard = plane.maintenance.find(KeyGuard)
    await guard.run_once()
    assert [job.ref.job_id for job in (await worker.sync(want=2)).claimed] == [other]
    for _ in range(6):
        clock.advance(3600)
        await plane.maintenance.run_once()
        assert (await worker.sync(want=1)).claimed == []
    assert (await plane.queries.why(NAMESPACE, waiting)).reasons[0].code == "key_missing"
    assert await list_alerts(plane) == ["key_missing"]
    if is_found:
        kept.rename(tmp_path / "secret.key")
    else:
        await plane.secrets.set(NAMESPACE, "A", VALUE)
    clock.advance(RECHECK_SECONDS)
    await guard.run_once()
    await plane.maintenance.run_once()
    assert (await worker.sync(want=1)).secrets.values == {"A": VALUE.value}
    assert await list_alerts(plane) == []


async def test_webhook_waits(plane, clock, tmp_path):
    async with Receiver() as receiver:
        await add(plane, receiver.url)
        await plane.commands.cancel_job(NAMESPACE, *await submit(plane))
        kept = lose_key(plane, tmp_path)
        for _ in range(5):
            assert await send(plane) == 0
            clock.advance(DAY)
        assert await list_alerts(plane) == ["key_missing"]
        kept.rename(tmp_path / "secret.key")
        assert await send(plane) == 1


async def test_refused_calls_create_no_key(plane, tmp_path):
    await plane.secrets.set(NAMESPACE, "A", VALUE)
    lose_key(plane, tmp_path)
    with pytest.raises(ConfigError):
        await plane.secrets.set(NAMESPACE, "B", VALUE)
    with pytest.raises(ConfigError):
        await plane.secrets.rekey(NAMESPACE)
    with pytest.raises(Unauthenticated):
        await plane.triggers.deliver("unknown", {}, b"{}")
    assert not (tmp_path / "secret.key").exists()


async def test_key_deleted_under_a_server(plane, tmp_path):
    await plane.secrets.set(NAMESPACE, "A", VALUE)
    (tmp_path / "secret.key").unlink()
    assert await list_alerts(plane) == ["key_missing"]
    assert (await plane.secrets.grant(NAMESPACE, ["A"])).values == {"A": VALUE.value}
