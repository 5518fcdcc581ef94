"""Drills, staging copies and backups that still lead to their original."""

import json

import pytest

from tests.support.manual import Section
from tests.support.runbooks import DATA_DIR, open_site


@pytest.fixture
async def host(tmp_path_factory):
    async with open_site(tmp_path_factory) as site:
        host = await site.add()
        host.variables[DATA_DIR] = str(host.data_dir)
        await host.run("mkdir code && cd code && echo 'print(1)' > job.py && blixard submit --id kept job.py")
        await host.run("blixard backup monday")
        yield host


async def test_staging_in_a_shell_that_is_set_up_for_production(host, port):
    host.unit["BLIXARD_SERVER__PORT"] = str(port)
    await host.start()
    await host.run("blixard submit --id later --delay 1h -- true")
    store_id = json.loads(await host.run("blixard status --json"))["cluster"]["store_id"]
    production = {"BLIXARD_SERVER": f"http://127.0.0.1:{port}", "BLIXARD_STORAGE__ID": store_id}
    host.variables |= production
    await host.follow([*Section("backup.md", "Make a staging copy").blocks[0], "blixard cancel --all --yes"])
    host.variables |= production
    assert "later" in await host.run("blixard jobs --state waiting")
    await host.run("blixard --data-dir drill restore --paused monday")
    for directory in ("drill", "missing"):
        code, _, error = await host.attempt(f"blixard --data-dir {directory} cancel --all --yes")
        assert (code, "does not use that directory" in error) == (2, True)
    assert "later" in await host.run(f"blixard --data-dir {host.data_dir} jobs --state waiting")


async def test_a_copy_can_be_reviewed_but_runs_nothing(host):
    (host.home / "double.py").write_text("def double(number):\n    return 2 * number\n")
    await host.run(f"cp -a {host.data_dir} copy")
    host.variables[DATA_DIR] = str(host.home / "copy")
    for command in (
        "wait kept",
        "logs -f kept",
        "run -- true",
        "run --id named -- true",
        "map double.py:double - <<< 1",
    ):
        code, _, error = await host.attempt(f"blixard {command}")
        assert (code, "so no job can run" in error, "blixard store resume" in error) == (2, True, True), error
    states = [job["state"] for job in json.loads(await host.run("blixard jobs --json"))]
    assert [state for state in states if state != "pending"] == ["cancelled"]
    await host.run("blixard logs kept && blixard cancel named && blixard store resume && blixard wait kept")


async def test_a_restore_prints_commands_that_revoke_the_valid_tokens(host):
    await host.run("blixard namespace create team && blixard --namespace team token create leaked --role viewer")
    await host.run("blixard token create leaked --role viewer && blixard backup tuesday")
    _, _, steps = await host.attempt("blixard --data-dir new restore tuesday")
    commands = [line.strip() for line in steps.splitlines() if "token revoke" in line]
    assert len(commands) == 2
    await host.run("\n".join(commands))
    assert json.loads(await host.run("blixard --data-dir new restore --paused new --json"))["tokens"] == []


async def test_a_backup_is_not_opened_as_a_store(host):
    _, _, error = await host.attempt("blixard --data-dir monday jobs")
    await host.run("blixard verify monday")
    assert "NEW restore" in error
    code, _, warning = await host.attempt("cp -r monday copy && blixard --data-dir copy job kept")
    assert code == 0
    assert "was a backup" in warning
    # Earlier releases opened it, and it may have been in service since.
    await host.run(f"cp monday/manifest.* {host.data_dir} && blixard jobs")


@pytest.mark.release
async def test_restored_blobs_are_readable_before_a_server_uploads_them(host, port):
    host.variables[DATA_DIR] = str(host.home / "new")
    host.variables["BLIXARD_STORAGE__BLOB_URL"] = f"file://{host.home}/bucket"
    await host.run("mkdir bucket && blixard restore monday")
    await host.run("blixard verify && blixard backup tuesday && blixard wait kept")
    host.unit |= host.variables | {"BLIXARD_SERVER__PORT": str(port)}
    await host.start()
    await host.run("rm -r new/blobs.moved-* && blixard verify")


@pytest.mark.parametrize("option", ["--link", "--symbolic-link"])
@pytest.mark.release
async def test_a_linked_database_is_not_paused(host, option):
    await host.run(f"cp -a {option} {host.data_dir} copy")
    _, _, error = await host.attempt("blixard --data-dir copy restore --paused copy")
    assert "paused" not in await host.run("blixard why kept")
    assert "is a link" in error


async def test_linked_blobs_are_reported(host):
    await host.run(f"cp -a {host.data_dir} copy && rm -r copy/blobs && ln -s {host.data_dir}/blobs copy")
    code, _, error = await host.attempt("blixard --data-dir copy restore --paused copy")
    assert code == 0
    assert "copy/blobs is a link" in error


async def test_a_directory_of_backups_names_one(host):
    assert "such as monday" in (await host.attempt("blixard --data-dir new restore ."))[2]


async def test_commands_print_alerts_as_text(host):
    await host.run(f"blixard restore --paused {host.data_dir}")
    assert (await host.attempt("blixard why kept"))[2].startswith("warning: The store is paused")
    _, _, error = await host.attempt("BLIXARD_LOG__FORMAT=json blixard why kept")
    assert json.loads(error)["level"] == "warning"
    assert (await host.run("blixard status 2>&1")).count("The store is paused") == 1
    assert await host.attempt("blixard store resume") == (0, "resumed the store\n", "")


@pytest.mark.release
async def test_a_backup_to_a_host_is_refused(host):
    assert "use ./nas:backups" in (await host.attempt("blixard backup nas:backups"))[2]
    await host.run("blixard backup ./nas:backups")


@pytest.mark.parametrize("target", ["disk", pytest.param("original", marks=pytest.mark.release)])
async def test_a_copy_keeps_the_files_behind_its_links(host, target):
    await host.run("blixard wait kept")
    files = host.home / "disk" if target == "disk" else host.data_dir
    if target == "disk":
        await host.run(f"mkdir disk && cd {host.data_dir} && mv blobs logs {files} && ln -s {files}/* .")
        assert "Nothing is deleted" not in await host.run("blixard status")
    await host.run(f"cp -a {host.data_dir} copy && rm -r copy/blobs copy/logs")
    await host.run(f"ln -s {files}/blobs {files}/logs copy")
    upload = files / "blobs/00" / ("0" * 64)
    await host.run(f"mkdir -p {upload.parent} && touch -t 202001010000 {upload}")
    _, _, warnings = await host.attempt("blixard --data-dir copy prune kept")
    assert upload.exists()
    assert await host.run("blixard logs kept") == "1\n"
    assert warnings.count("Nothing is deleted from blobs/ and logs/") == 1
    await host.attempt("blixard --data-dir copy store takeover && blixard --data-dir copy prune")
    assert upload.exists() == (target == "original")
