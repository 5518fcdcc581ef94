"""Nodes that form a cluster from ``cluster.peers``, without an operator."""

import contextlib
import datetime as dt
import os
import shutil
import ssl

import httpx
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from blixard.config.settings import Settings
from blixard.core.cluster import certificates
from blixard.core.cluster.formation import CREATING_MARKER, Formation
from blixard.core.cluster.identity import load_identity
from blixard.core.services.clock import SystemClock
from blixard.core.services.teams.tokens import new_secret
from blixard.errors import ConfigError, Conflict
from blixard.protocol.transport.connections import NotTrusted, make_ssl_context
from blixard.protocol.transport.short_http import ShortHttpClient
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.listeners import bind_tcp
from blixard.server.api.node_startup import respond_while_starting
from tests.cluster.addresses import pick_host
from tests.cluster.operator import Machine, program
from tests.support.processes import run
from tests.unit.server.api.harness import SPEC
from tests.waiting import PATIENCE, until_async


def write_authority(prefix, year=None):
    """Write an RSA CA, as Helm generates, and return its settings."""
    now = dt.datetime(year, 1, 1, tzinfo=dt.UTC) if year else dt.datetime.now(dt.UTC)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates.ec, "generate_private_key", lambda _: rsa.generate_private_key(65537, 2048))
        authority = certificates.make_authority("test", "test", now)
    files = {"ca_certificate": prefix.with_suffix(".crt"), "ca_key": prefix.with_suffix(".key")}
    files["ca_certificate"].write_text(authority.certificate)
    files["ca_key"].write_text(authority.key)
    return files


class Peers:
    def __init__(self, directory):
        self.nodes = [Machine(directory, name) for name in "abc"]
        self.hosts = [node.host for node in self.nodes]
        self.shared = {"peers": ",".join(self.hosts), "names": "jobs.test", **write_authority(directory / "ca")}
        self.store_id = ""
        self.token = directory / "token"
        self.token.write_text(new_secret())
        self.trust = ssl.create_default_context(cafile=self.shared["ca_certificate"])

    def formation(self, node, store_id="", **changes):
        node.data_dir.mkdir(exist_ok=True)
        cluster = {**self.shared, "address": node.host, **changes}
        return Formation(Settings(cluster=cluster, storage={"data_dir": node.data_dir, "id": store_id}), SystemClock())

    def environment(self, node):
        declared = f'[{{"name": "owner", "role": "owner", "file": "{self.token}"}}]'
        cluster = {f"BLIXARD_CLUSTER__{key.upper()}": str(value) for key, value in self.shared.items()}
        own = {"BLIXARD_CLUSTER__ADDRESS": node.host, "BLIXARD_SERVER__DECLARED_TOKENS": declared}
        return os.environ | cluster | own | {"BLIXARD_STORAGE__ID": self.store_id}

    async def start(self, *nodes):
        for node in nodes:
            await node.spawn(program(node.data_dir, "serve", "--no-worker"), env=self.environment(node))

    async def call(self, node, path, body=None):
        """Send a request under the name in ``cluster.names``. Return None if there is no response."""
        assert node.is_running, node.log
        headers = {"Authorization": f"Bearer {self.token.read_text()}"}
        async with httpx.AsyncClient(verify=self.trust, headers=headers, timeout=PATIENCE, trust_env=False) as client:
            with contextlib.suppress(httpx.TransportError):
                method, url = "POST" if body else "GET", f"https://{node.host}:3020/api/v1{path}"
                return await client.request(method, url, json=body, extensions={"sni_hostname": "jobs.test"})

    async def wait_until_healthy(self):
        """Return the cluster's id and its nodes' ids, on which all nodes agree."""

        async def agreed():
            responses = [await self.call(node, "/cluster") for node in self.nodes]
            views = [each.json() for each in responses if each and each.json().get("tolerates")]
            found = {(view["id"], tuple(node["id"] for node in view["nodes"])) for view in views}
            return len(views) == 3 and len(found) == 1 and found.pop()

        return await until_async(agreed, "a healthy cluster")


@pytest.fixture
async def peers(tmp_path):
    peers = Peers(tmp_path)
    yield peers
    for node in peers.nodes:
        await node.kill()
        print(node.log[-3000:])


@contextlib.asynccontextmanager
async def waiting(formation, *, has_data=False, host=None):
    with formation.temporary_certificate() as pem, bind_tcp(host or formation.listen, 3020) as tcp:
        async with respond_while_starting(tcp, Certificate(pem, pem), *([] if has_data else [formation.confirm_empty])):
            yield


@pytest.mark.timeout(400)
@pytest.mark.parametrize("is_long_outage", [False, pytest.param(True, marks=pytest.mark.release)])
async def test_form_and_replace_a_lost_volume(peers, is_long_outage):
    first, second, third = peers.nodes
    await peers.start(*peers.nodes)
    cluster, _ = await peers.wait_until_healthy()
    peers.store_id = cluster
    assert f"belongs to {cluster}" in await peers.formation(first, "cluster_other").try_once()
    assert (await peers.call(first, "/jobs", {"spec": SPEC, "jobs": [{}]})).status_code == 201
    for node in peers.nodes:
        await node.kill()
    shutil.rmtree(first.data_dir)
    for path in second.data_dir.rglob("*"):  # as Kubernetes' fsGroup does
        path.chmod(path.stat().st_mode | 0o660)

    await peers.start(first, second)
    await until_async(lambda: f"{second.host} has data" in first.log)
    if is_long_outage:
        await until_async(lambda: "cannot open the store" in second.log, patience=2 * PATIENCE)
    for node in (first, second):
        assert [(await peers.call(node, f"/health/{probe}")).status_code for probe in ("live", "ready")] == [200, 503]
    assert {(second.data_dir / name).stat().st_mode & 0o777 for name in ("cluster.json", "tls/node.key")} == {0o600}

    await peers.start(third)
    assert await peers.wait_until_healthy() == (cluster, (2, 3, 4))
    assert len((await peers.call(first, "/jobs")).json()["jobs"]) == 1
    assert [token["name"] for token in (await peers.call(first, "/tokens")).json()] == ["owner"]
    duplicate = peers.formation(Machine(first.data_dir.parent, "d"), address=third.host)
    assert "is still running" in await duplicate.try_once()
    duplicate._authority = msgspec.structs.replace(duplicate._authority, key="wrong")
    assert "not valid for this cluster" in await duplicate.try_once()


async def test_creation_needs_proof_from_every_peer(peers, tmp_path):
    first, second, third = peers.nodes
    formation = peers.formation(first)
    objections = {
        "refused": contextlib.nullcontext(),
        "has data": waiting(peers.formation(third), has_data=True),
        "not trusted": waiting(peers.formation(third, **write_authority(tmp_path / "other"))),
        "different cluster.peers": waiting(peers.formation(third, peers=peers.hosts[::-1])),
    }
    async with waiting(peers.formation(second)):
        for reason, peer in objections.items():
            async with peer:
                assert reason in await formation.try_once()
        async with waiting(formation):
            assert f"waiting for {first.host}" in await peers.formation(third).try_once()
        assert load_identity(first.data_dir) is None
        async with waiting(peers.formation(third)):
            assert "storage.id is set" in await peers.formation(first, "cluster_lost").try_once()
            await formation.run()
            (first.data_dir / "cluster.json").unlink()
            with pytest.raises(Conflict, match="exists without"):
                formation.check_empty()
            (first.data_dir / CREATING_MARKER).touch()  # as if killed just before it wrote cluster.json
            formation.check_empty()
            identity = await formation.run()
    assert formation.confirm_empty("nonce") is None
    for message, changes in {
        "not the CA": write_authority(tmp_path / "new"),
        "belongs": {"address": third.host},
    }.items():
        with pytest.raises(ConfigError, match=message):
            peers.formation(first, **changes).check_member(identity)


async def test_a_waiting_node_stays_empty_and_stops_cleanly(peers):
    await peers.start(node := peers.nodes[0])
    await until_async(lambda: "no peer is running" in node.log)
    for command in (["status"], ["run", "--", "true"]):
        assert "has not joined" in (await run(program(node.data_dir, *command), env=peers.environment(node)))[2]
    assert await node.stop() == 0
    peers.formation(node).check_empty()


async def test_invalid_setups(peers, tmp_path):
    node, old = peers.nodes[0], write_authority(tmp_path / "old", 2000)
    cases = {"expired": old, "not match": {"ca_key": old["ca_key"]}, "No such file": {"ca_key": tmp_path / "none"}}
    for message, changes in cases.items():
        with pytest.raises(ConfigError, match=message):
            peers.formation(node, **changes)
    for changes in ({"peers": peers.hosts[:2]}, {"address": "other"}, {"ca_key": ""}):
        with pytest.raises(ValueError, match=r"cluster\.peers"):
            peers.formation(node, **changes)
    (node.data_dir / "blixard.db").touch()
    with pytest.raises(Conflict, match="standalone"):
        peers.formation(node).check_empty()


async def test_a_missing_name_is_not_blamed_on_the_ca(peers):
    alias, trust = pick_host(), make_ssl_context(peers.shared["ca_certificate"])
    async with waiting(peers.formation(peers.nodes[0]), host=alias), ShortHttpClient(PATIENCE, trust) as client:
        with pytest.raises(NotTrusted) as raised:
            await client.request(f"https://{alias}:3020/")
    assert "cluster.names" in raised.value.hint
