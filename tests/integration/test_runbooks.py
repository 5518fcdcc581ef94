"""The manual's procedures for a single server, with the commands that it prints."""

import shutil

import pytest

from blixard import __version__
from tests.support import previous_release
from tests.support.manual import Section
from tests.support.processes import ROOT
from tests.support.runbooks import DATA_DIR, open_site
from tests.waiting import until_async


@pytest.fixture
async def site(tmp_path_factory):
    async with open_site(tmp_path_factory) as site:
        yield site


@pytest.fixture
async def host(site, port):
    host = await site.add()
    host.unit["BLIXARD_SERVER__PORT"] = str(port)
    host.variables[DATA_DIR] = str(host.data_dir)
    return host


@pytest.fixture
async def server(host):
    await host.start()
    await host.run_old_job()
    return host


async def move_service(host, name):
    """Run the service on another directory, and delete the old one."""
    await host.shut_down()
    shutil.rmtree(host.data_dir)
    host.unit[DATA_DIR] = host.variables[DATA_DIR] = str(host.home / name)
    await host.start()


async def test_rotate_key(site, server):
    old = (server.data_dir / "secret.key").read_text()
    server.variables.clear()
    await server.follow(*Section("grants.md", "Rotate the key").blocks)
    assert old not in (server.data_dir / "secret.key").read_text()
    await site.restart_and_check()


@pytest.mark.release
@pytest.mark.parametrize("key", ["kept", "lost"])
async def test_restore_backup(site, server, key):
    await server.follow(*Section("backup.md", "Back up and restore").blocks)
    restore = Section("backup.md", "Restore a backup")
    await server.follow(*restore.blocks)
    if key == "kept":
        shutil.copy(server.data_dir / restore.inline("secret.key"), server.home / "restored")
    await move_service(server, "restored")
    if key == "lost":
        await server.blixard("secret set API_KEY <<< desserts")
    await site.restart_and_check()


@pytest.mark.release
async def test_rescue(site, server):
    await server.shut_down()
    with (server.data_dir / "blixard.db").open("r+b") as database:
        database.seek(36)  # the header's count of free pages
        database.write((9999).to_bytes(4))
    ((verify,),) = Section("troubleshooting.md", "Data is corrupt").blocks
    code, _, _ = await server.attempt(verify)
    assert code == 1
    await server.follow(*Section("troubleshooting.md", "Rescue a corrupt database").blocks)
    await move_service(server, "NEW")
    await server.run("blixard verify")
    await site.restart_and_check()


@pytest.mark.release
async def test_upgrade_and_roll_back(site, host):
    host.install_previous_release()
    await host.start()
    await host.run_old_job()
    upgrade = Section("upgrade.md", "Upgrade a single host")
    await host.run(upgrade.inline("blixard backup"))
    await host.shut_down()
    await host.run(f"cd {ROOT} && {upgrade.inline('pip install')}")
    await host.start()
    await host.run(upgrade.inline("blixard status"))
    assert (await host.status())["version"] == __version__
    await site.restart_and_check()

    await host.shut_down()
    host.install_previous_release()
    rollback = Section("upgrade.md", "Roll back")
    await host.follow(*rollback.blocks)
    shutil.copy(host.data_dir / rollback.inline("secret.key"), host.home / "NEW")
    await move_service(host, "NEW")
    assert (await host.status())["version"] == previous_release.VERSION
    await site.restart_and_check(has_output=False)


@pytest.mark.release
async def test_renew_certificate_and_revoke_token(site, server, port):
    tokens = Section("access.md", "Create a token")
    ((create_certificate, *_),) = Section("access.md", "Enable TLS").blocks
    await server.follow([*tokens.blocks[0], create_certificate])
    server.unit["BLIXARD_SERVER__TLS_CERTIFICATE"] = str(server.home / "certificate.pem")
    server.unit["BLIXARD_SERVER__TLS_KEY"] = str(server.home / "key.pem")
    await server.restart()
    whoami = (
        "BLIXARD_SERVER__CA_FILE=$PWD/certificate.pem BLIXARD_TOKEN=$(cat laptop.token) "
        f"blixard --server https://localhost:{port} whoami"
    )
    await server.run(whoami)

    await server.run(create_certificate)
    assert "laptop" in await server.run(f"until {whoami}; do sleep 1; done")

    listed = await server.run(tokens.inline("blixard token list"))
    await server.follow([tokens.inline("blixard token revoke")], {"ID": listed.splitlines()[-1].split()[0]})
    await site.restart_and_check()
    assert "the token is not valid" in (await server.attempt(whoami))[2]


async def test_replace_worker_token(site, host, port):
    await host.start(options="--no-worker")
    (create,), (start,), (drain, wait, revoke) = Section("access.md", "Replace a worker's token").blocks
    first, second = await site.add(), await site.add()
    old_token = (await host.run("blixard token create farm --role worker")).strip()
    for worker in (first, second):
        worker.variables["BLIXARD_TOKEN"] = old_token
        worker.variables["BLIXARD_SERVER"] = f"http://127.0.0.1:{port}"
    await first.start("blixard worker --name first")
    script = f"cd {host.home}; echo run >>started; until [ -e go ]; do sleep 0.1; done"
    await host.run(f"blixard submit --id long --isolation minimal -- sh -c '{script}'")
    await until_async((host.home / "started").exists)

    await host.run(create)
    shutil.copy(host.home / "farm-2.token", second.home)
    (second.home / "start.sh").write_text(f"exec env {start}")
    await second.start("sh start.sh")
    await host.run(drain)
    await host.run("blixard run --isolation minimal -- true")
    assert first.is_running
    await host.run(f"touch go; {wait}")
    await host.run(revoke)
    assert await first.process.wait() == 0
    assert "completed" in await host.run("blixard wait long")
    assert (host.home / "started").read_text() == "run\n"
    await host.run("blixard run --isolation minimal -- true")


@pytest.mark.release
async def test_free_disk_space(site, server):
    await server.follow(*Section("production.md", "Free disk space").blocks)
    await site.restart_and_check()
    assert "large" not in await server.run("blixard jobs")


@pytest.mark.release
async def test_remove_team(site, server):
    team = Section("access.md", "Add a team")
    await server.follow(*team.blocks)
    await server.run("blixard --namespace data secret set API_KEY <<< another")
    await server.run("blixard --namespace data run --id old --secret API_KEY job.py")  # the same id and blobs
    await server.run(team.inline("blixard namespace remove"))
    await site.restart_and_check()
    assert "data" not in await server.run("blixard namespace list")


@pytest.mark.release
async def test_retire_worker(site, server, port):
    ((_, export, start, job),) = Section("production.md", "Add workers").blocks
    worker = await site.add()
    await worker.follow([export], {"3020": port})
    await worker.start(start.removesuffix(" &"))
    await server.run(job)
    drain = Section("production.md", "Cordon and drain a worker")
    await server.follow([*drain.blocks[0], drain.inline("blixard workers drain")])
    await until_async(lambda: not worker.is_running, "the worker exits")
    assert worker.process.returncode == 0
    await site.restart_and_check()
