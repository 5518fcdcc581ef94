"""The manual's procedures for clusters, with the commands that it prints."""

import asyncio
import datetime as dt
import json
import shutil

import pytest

from blixard import __version__
from blixard.core.cluster.certificates import make_authority
from blixard.core.cluster.identity import load_identity
from tests.cluster.addresses import write_certificate
from tests.support import previous_release
from tests.support.environments import install_cluster_store
from tests.support.manual import Section
from tests.support.processes import ROOT
from tests.support.runbooks import DATA_DIR, open_site
from tests.waiting import until_async

pytestmark = pytest.mark.timeout(900)


def section(heading):
    return Section("cluster.md", heading)


@pytest.fixture
async def site(tmp_path_factory):
    async with open_site(tmp_path_factory, private_network=True) as site:
        yield site


@pytest.fixture
async def hosts(site):
    return [await site.add() for _ in range(3)]


@pytest.fixture
async def nodes(site, hosts):
    await site.create_cluster(hosts)
    await hosts[0].run_old_job()
    return hosts


async def remove(node, through, options=""):
    ((command,),) = section("Remove a node").blocks
    await through.follow([f"{command} {options}"], {"remove 3": f"remove {node.node_id}"})


async def replace(site, node, through):
    await node.kill()
    new = await site.add_node(through)
    await remove(node, through)
    await site.wait_until_healthy()
    return new


async def reset(node, *, new_number, heading="Reset a node's store"):
    (commands,) = section(heading).blocks
    await node.kill()
    await node.follow(commands)
    node.node_id = new_number


def saved_members(host):
    return [node.id for node in load_identity(host.data_dir).nodes]


async def check_client(site):
    client = await site.add()
    await site.connect(client)
    assert await client.run("blixard run -- echo hello") == "hello\n"


async def test_replace_node_1(site, nodes):
    await replace(site, nodes[0], through=nodes[1])
    await until_async(lambda: saved_members(nodes[2]) == [2, 3, 4])
    await site.restart_and_check()


@pytest.mark.release
async def test_replace_each_node(site, nodes):
    one, two, three = nodes
    four = await replace(site, one, through=two)
    five = await replace(site, two, through=four)

    # Node 3 has handled none of these changes, and both nodes that it started with are gone.
    await until_async(lambda: saved_members(three) == [3, 4, 5])
    await reset(three, new_number=6)
    await site.wait_until_healthy()

    await replace(site, three, through=five)
    with pytest.raises(AssertionError, match="node 6 was removed"):
        await three.start()
    await three.kill()
    await site.restart_and_check()


@pytest.mark.release
async def test_reset_with_own_certificates(site, nodes):
    authority = make_authority("public", "public", dt.datetime.now(dt.UTC))
    for node in nodes:
        files = write_certificate(node.home, authority, 0, node.address)
        node.unit["BLIXARD_SERVER__TLS_CERTIFICATE"] = str(files.certificate)
        node.unit["BLIXARD_SERVER__TLS_KEY"] = str(files.key)
    await asyncio.gather(*(node.restart() for node in nodes))
    await reset(nodes[0], new_number=4)
    await site.wait_until_healthy()
    await site.restart_and_check()


@pytest.mark.release
async def test_repair_a_diverged_node(site, nodes):
    one, two, three = nodes
    await two.kill()
    await two.run("cp -a /var/lib/blixard /srv/snapshot")
    await two.start()
    await three.kill()
    await one.blixard("submit --id forgotten --delay 1d -- true")
    await one.kill()
    await two.kill()
    await two.run("rm -r /var/lib/blixard && mv /srv/snapshot /var/lib/blixard")
    await asyncio.gather(two.start(), three.start())

    async def is_reported():
        code, out, _ = await two.attempt("blixard --data-dir /var/lib/blixard cluster status")
        return code == 1 and "diverged" in out.split() and "blixard backup" in " ".join(out.split())

    for _ in range(2):
        await one.kill()
        await one.start(f"blixard --data-dir {one.data_dir} serve")
        await until_async(is_reported, "the status shows the diverged node")
    assert "stopped serving" in (await one.attempt("blixard --data-dir /var/lib/blixard cluster status"))[2]
    await reset(one, new_number=4, heading="Repair a diverged node")
    await one.run("blixard --data-dir /srv/review restore --paused /srv/diverged")
    assert "forgotten" in await one.run("blixard --data-dir /srv/review jobs --json")
    await site.wait_until_healthy()
    await site.restart_and_check(has_diverged=True)


@pytest.mark.release
async def test_replace_at_same_address(site, nodes):
    one, two, _ = nodes
    await one.kill()
    await remove(one, two, section("Replace a failed node").inline("--leave-two"))
    await site.add_node(two, instead_of=one)
    await site.wait_until_healthy()
    await site.restart_and_check()
    await check_client(site)


@pytest.mark.release
async def test_grow_and_shrink(site, nodes):
    for node in nodes[1:]:
        await site.add_node(through=node)
    await site.wait_until_healthy()
    await site.restart_and_check()

    async def tolerates_two():  # A node that answers one probe late counts as unreachable.
        return (await nodes[0].status())["tolerates"] == 2

    await until_async(tolerates_two, "the cluster tolerates two failures")
    leader = (await nodes[0].status())["leader"]
    for node in sorted(site.running, key=lambda node: node.node_id != leader)[:2]:
        await node.run(section("Remove a node").inline("systemctl"))
        await remove(node, through=site.running[0])
        await site.wait_until_healthy()
    await site.restart_and_check()


@pytest.mark.release
async def test_migrate_from_single_server(site, hosts):
    first = hosts[0]
    await first.start()
    await first.run_old_job()
    site.access_token = (await first.blixard("token create laptop --role editor")).strip()
    await first.shut_down()
    option = section("Migrate from a single server").inline("--from")
    await site.create_cluster(hosts, option.replace("DIR", "/var/lib/blixard"))
    await site.restart_and_check()
    await check_client(site)
    await first.kill()
    assert await hosts[1].blixard("logs old") == "key: stressed\n"


@pytest.mark.release
@pytest.mark.parametrize("source", ["survivor", "backup"])
async def test_recover_from_lost_majority(site, nodes, source):
    recovery = section("Recover from losing the majority")
    (commands,) = recovery.blocks
    one, two, three = nodes
    await three.blixard("artifacts old report --output -")
    await three.blixard("logs old")
    if source == "backup":
        await three.blixard("backup /srv/survivor")
        await three.kill()
        commands = commands[2:]
    await asyncio.gather(one.kill(), two.kill())

    printed = await three.follow(commands, {"10.0.0.1": three.address})
    three.unit.update([three.locate(recovery.inline(DATA_DIR)).split("=")])
    three.node_id = 1
    await site.complete_cluster([three, await site.add(instead_of=one), await site.add(instead_of=two)], printed)
    ((take_over,),) = Section("backup.md", "Take over the blobs").blocks
    await three.run(take_over)
    await site.restart_and_check()
    await check_client(site)


@pytest.mark.release
async def test_change_all_addresses(site, nodes):
    assert 'expiry_timestamp_seconds{certificate="cluster"}' in await nodes[0].run(
        "python -c \"import httpx; socket = httpx.HTTPTransport(uds='/var/lib/blixard/server.sock'); "
        "print(httpx.Client(transport=socket).get('http://localhost/metrics').text)\""
    )
    await nodes[0].blixard("artifacts old report --output -")
    await asyncio.gather(*(node.shut_down() for node in nodes))
    moved = [await site.add() for _ in nodes]
    first = moved[0]
    nodes[0].data_dir.replace(first.data_dir)
    _, _, error = await first.attempt("blixard --data-dir /var/lib/blixard serve")
    assert "Change the nodes' addresses" in error

    recovery = section("Recover from losing the majority")
    printed = await first.follow(recovery.blocks[0], {"10.0.0.1": first.address})
    first.unit.update([first.locate(recovery.inline(DATA_DIR)).split("=")])
    await site.complete_cluster(moved, printed)
    await site.restart_and_check()


@pytest.mark.release
async def test_rotate_key(site, nodes):
    ((add, restart, rekey, drop),) = Section("grants.md", "Rotate the key").blocks
    first, *others = nodes
    old = (first.data_dir / "secret.key").read_text()
    await first.run(add)
    for node in others:
        shutil.copy(first.data_dir / "secret.key", node.data_dir)
    for node in nodes:
        await node.run(restart)
    await first.run(rekey)
    for node in nodes:
        await node.run(drop)
        assert old not in (node.data_dir / "secret.key").read_text()
    await site.restart_and_check()


@pytest.mark.release
@pytest.mark.timeout(1800)
async def test_rolling_upgrade(site, hosts):
    client = await site.add()
    (setup,) = section("Install it").blocks
    for host in hosts:
        host.install_previous_release()
    # With an empty cache, building that release's store needs a package index, which the private network lacks.
    await asyncio.to_thread(install_cluster_store, hosts[0].venv)
    for host in hosts:
        await host.follow(setup)
    await site.create_cluster(hosts)
    await hosts[0].run_old_job()
    await site.connect(client)
    shutil.copy(ROOT / "tests/cluster/upgrade_load.py", client.home)
    rounds = client.home / "rounds"
    rounds.touch()
    load = asyncio.create_task(client.attempt(f"{previous_release.python()} upgrade_load.py", timeout=800))

    async def check(upgraded):
        versions = [node["version"] for node in (await hosts[0].status())["nodes"]]
        assert versions == [__version__] * upgraded + [previous_release.VERSION] * (3 - upgraded)
        wanted = len(rounds.read_text().split()) + 4  # the current round, then one through each node
        await until_async(lambda: load.done() or len(rounds.read_text().split()) >= wanted, progress=rounds.read_text)
        assert not load.done(), load.result()[2]

    try:
        await check(upgraded=0)
        ((*commands, status),) = section("Upgrade one node at a time").blocks
        for number, host in enumerate(hosts, start=1):
            await host.follow(commands, {"WHEEL_OR_GIT_URL": ROOT})
            assert "leader" in await host.run(f"until {status}\ndo sleep 1; done")
            await check(upgraded=number)
    finally:
        (client.home / "stop").touch()
        code, _, err = await load
    assert code == 0, err
    await site.restart_and_check()
    await client.run(f"blixard wait {' '.join(rounds.read_text().split())}")
    counts = json.loads(await hosts[0].blixard("status --json"))["stats"]["jobs"]
    assert "completed" in counts
    assert "failed" not in counts
