"""Programs find in a sandbox what they expect of a machine: distinct PIDs, their settings, a home directory."""

import asyncio
import json
import os
import subprocess
import sysconfig
import venv
from pathlib import Path

import msgspec
import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.support.host import needs, run_as_ordinary_user
from tests.support.package_index import index
from tests.support.sandbox_backend import backend, execution_of, function, place, run, run_command, settings_of

__all__ = ["backend", "index", "place"]


@pytest.fixture
def home(place, monkeypatch):
    home = place / "home"
    (home / ".config/tool").mkdir(parents=True)
    (home / ".config/tool/settings").write_text("tool\n")
    (home / ".toolrc").write_text("rc\n")
    (home / "secret").write_text("secret\n")
    monkeypatch.setenv("HOME", str(home))
    return home


async def test_jobs_that_share_a_directory_have_different_pids(backend, place):
    """Two workers run fresh and warm functions, and commands whose child processes report their PIDs."""
    (place / "other").mkdir()
    (place / "shared").mkdir()
    other = SandboxBackend(settings_of(place / "other"))
    await other.start()
    grants = Grants(write=(str(place / "shared"),))

    async def find_pids(worker):
        pids = []
        for number, warm in enumerate((False, False, True, "fork")):
            job = function(place, "import os; return os.getpid()", number=number, grants=grants, warm=warm)
            pids.append(json.loads(bytes((await run(worker, job))[0].result)))
        _, heard = await run_command(worker, "sh", "-c", "echo $$; sh -c 'echo $$'; true", grants=grants, number=9)
        return [*pids, *map(int, heard.stdout.split())]

    try:
        first, second = await find_pids(backend), await find_pids(other)
    finally:
        await other.stop()
    assert len({*first, *second}) == 12, (first, second)


@needs("lscpu")
async def test_physical_cores_can_be_counted_as_joblib_does(backend, place):
    expected = (await asyncio.to_thread(subprocess.check_output, ["lscpu", "--parse=core"])).decode()
    body = "import subprocess; return subprocess.check_output(['lscpu', '--parse=core'], text=True)"
    assert json.loads(bytes((await run(backend, function(place, body)))[0].result)) == expected
    assert (await run_command(backend, "lscpu", "--parse=core"))[1].stdout == expected


async def test_grants_from_the_home_directory_appear_in_the_jobs_home(backend, home):
    grants = Grants(read=(str(home / ".toolrc"),), write=(str(home / ".config/tool"),))
    source = "cd; cat .toolrc .config/tool/settings; touch .config/tool/new .config/own; ls -A; echo >> .toolrc"
    _, heard = await run_command(backend, "sh", "-c", source, grants=grants)
    assert heard.stdout.split() == ["rc", "tool", ".config", ".toolrc"]
    assert "Read-only file system" in heard.stderr
    assert sorted(path.name for path in (home / ".config").rglob("*")) == ["new", "settings", "tool"]


@pytest.mark.parametrize("warm", [False, True, "fork"])
async def test_every_call_of_a_function_finds_them(backend, place, home, warm):
    body = "import pathlib; return (pathlib.Path.home() / '.config/tool/settings').read_text()"
    for number in range(3):
        job = function(place, body, number=number, warm=warm, grants=Grants(read=(str(home / ".config/tool"),)))
        outcome, _ = await run(backend, job)
        assert json.loads(bytes(outcome.result or b"null")) == "tool\n", outcome.error


async def test_nothing_is_preloaded_for_a_job_with_dotfiles(backend, place, home):
    job = function(place, "return 1", grants=Grants(read=(str(home / ".toolrc"),)))
    (place / "code/jobs.py").write_text("import numpy\n")
    assert backend.plan(job).launch.libraries == ()
    assert backend.plan(execution_of(job.spec.payload, job.blobs)).launch.libraries == ("numpy",)


async def test_a_granted_home_leaves_hidden_directories_to_the_job(backend, home):
    source = "cd; cat .toolrc secret; mkdir .config"
    outcome, heard = await run_command(backend, "sh", "-c", source, grants=Grants(read=(str(home),)))
    assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "rc\nsecret\n"), heard.stderr


async def test_a_command_without_a_sandbox_finds_them_too(place, home):
    backend = ProcessBackend(settings_of(place))
    await backend.start()
    payload = CommandPayload(argv=("sh", "-c", "cat ~/.config/tool/settings"))
    job = execution_of(payload, {}, grants=Grants(read=(str(home / ".config/tool"),)))
    spec = msgspec.structs.replace(job.spec, requirements=JobRequirements(isolation=Isolation.MINIMAL))
    try:
        _, heard = await run(backend, Execution(ref=job.ref, spec=spec))
    finally:
        await backend.stop()
    assert heard.stdout == "tool\n"
    assert (home / ".config/tool/settings").exists(), "the cleanup has followed the link"


async def test_the_hint_for_links_out_of_a_grant_names_a_grant_that_works(backend, place):
    blobs, snapshot = place / "model/blobs", place / "model/snapshots/1"
    for directory in (blobs, snapshot):
        directory.mkdir(parents=True)
    for name in ("config", "weights"):
        (blobs / f"{name}-hash").write_text(name)
        (snapshot / name).symlink_to(f"../../blobs/{name}-hash")
    link, grants = snapshot / "config", Grants(read=(str(snapshot),))
    hint = f"{link} points to {blobs}/config-hash, which the sandbox hides; grant it as well: --allow-read {blobs}"
    assert (await run(backend, function(place, f"open('{link}')", grants=grants)))[0].error.hint == hint
    assert (await run_command(backend, "cat", str(link), grants=grants))[0].error.hint == hint
    _, heard = await run_command(backend, "cat", str(link), grants=grants.also_reading(str(blobs)))
    assert heard.stdout == "config"


@pytest.mark.release
def test_pip_works_in_an_environment_without_it(place, index):
    venv.create(place / "venv", symlinks=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": place / "venv"}))
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if entry.name != "pip" and not entry.name.startswith("pip-"):
            (packages / entry.name).symlink_to(entry)
    environment = {"PATH": os.defpath, "PIP_CONFIG_FILE": os.devnull, "PIP_INDEX_URL": index}
    source = "pip install -q -t . greeting && python -c 'import greeting; print(greeting.text)'"
    argv = [place / "venv/bin/python", "-m", "blixard", "--data-dir", place / "data", "run", "--allow-host", "pip"]
    done = subprocess.run(
        [*argv, "--", "sh", "-c", source], env=environment, capture_output=True, text=True, check=False
    )
    assert done.stdout == "hello\n", done.stderr


@pytest.mark.parametrize("body", ["import importlib.metadata as m; m.version('shop')", "import shop.unsent"])
async def test_no_hint_suggests_installing_the_jobs_own_package(backend, place, body):
    job = function(place, body)
    (place / "code/shop").mkdir()
    (place / "code/shop/__init__.py").touch()
    outcome, _ = await run(backend, job)
    assert "own" in outcome.error.hint
    assert "shop" not in outcome.error.hint


@pytest.mark.skipif(os.geteuid() != 0, reason="the other tests of this file run as an ordinary user already")
@pytest.mark.release
def test_an_ordinary_user_finds_the_same():
    run_as_ordinary_user(__file__, "-k", "not without_it")
