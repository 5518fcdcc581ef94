"""Dependency files together with teams, backups, and the configuration of real hosts."""

import platform
import shutil
import sys

import pytest

from blixard import Image
from blixard.errors import ImageBuildFailed
from blixard.execution.backends.network import package_index
from blixard.execution.images.interpreters import find_python
from blixard.execution.images.store import ImageDirectory
from tests.counterparts.image_rig import resolve_image
from tests.counterparts.index_rig import PASSWORD, USER, make_wheel, pypiserver
from tests.counterparts.uv_rig import EXPLICIT, FLAT, PROJECT, place, project, publish, values
from tests.integration.serve_rig import running

__all__ = ["place", "values"]
pytestmark = pytest.mark.release


def test_a_team_needs_the_hosts_of_its_files(place):
    place.write({"pyproject.toml": project("corp", more=EXPLICIT)})
    host, run = place.values["private"].removeprefix("http://"), f"blixard --namespace data run {PROJECT}"
    place.data.mkdir()
    others = {"vm": {"skip": True}, "images": {"index": place.values["public"]}}
    with running(place.data, worker=True, others=others) as server:
        place.run("blixard namespace add data")
        assert host in place.run(f"{run} job.py", fails=True).stderr
        place.run(f"blixard namespace set data --may-reach {host}")
        assert place.installed(run) == {"corp": ["3.0", "private"]}
        server.process.terminate()
        server.end()


def test_a_backup_has_the_files(place):
    (place.directory / "r.txt").write_text("--no-index\n-f wheels\ncorp", "utf-16")
    place.run("blixard image build named --python 3 --requirements r.txt")
    place.run("blixard submit --id later --requirements r.txt job.py")
    place.run("blixard backup ../backup")
    shutil.rmtree(place.directory / "wheels")
    place.data = place.data.with_name("restored")
    place.run("blixard restore ../backup")
    place.run("blixard store resume")
    assert not ImageDirectory(place.data / "images").list()
    assert place.installed("blixard run --image named") == {"corp": ["1.0", "local"]}
    place.run("blixard wait later")
    assert "local" in place.run("blixard logs later").stdout


def test_why_explains_a_stale_lock(place):
    place.write({"pyproject.toml": project("alpha")})
    place.run("uv lock")
    place.write({"pyproject.toml": project("beta")})
    place.run(f"blixard run --id stale {PROJECT} job.py", fails=True)
    explanation = place.run("blixard why stale").stdout
    assert "ImageBuildFailed: uv.lock is out of date" in explanation
    assert "run `uv lock`" in explanation


def test_a_password_in_pip_conf_is_not_stored(place, tmp_path):
    publish(tmp_path / "private", "private", "corp", "3.0")
    with pypiserver(tmp_path / "private", is_private=True) as url:
        config = f"[global]\nindex-url = {url.replace('://', f'://{USER}:{PASSWORD}@')}"
        place.write({"../config/uv/uv.toml": "", "../config/pip/pip.conf": config, "pyproject.toml": project("corp")})
        for flags in ("--with corp", PROJECT):
            assert PASSWORD not in repr(place.run(f"blixard image build named --json {flags}"))
    assert [each.packages for each in ImageDirectory(place.data / "images").list()] == [{"corp": "3.0"}] * 2
    assert not [path for path in place.data.rglob("*") if path.is_file() and PASSWORD.encode() in path.read_bytes()]


async def test_a_worker_without_pip(values, tmp_path, monkeypatch, request):
    request.addfinalizer(package_index.read_pip_config.cache_clear)
    for name in ("UV_DEFAULT_INDEX", "UV_INDEX_URL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    monkeypatch.setitem(sys.modules, "pip", None)
    monkeypatch.setattr(package_index, "find_bundled_pip", lambda: None)
    with pytest.raises(ImageBuildFailed, match="neither pip nor ensurepip") as raised:
        await resolve_image(tmp_path, "", Image(packages=["alpha"]))
    assert "install pip" in raised.value.hint
    assert (await resolve_image(tmp_path, values["public"], Image(packages=["alpha"]))).packages == {"alpha": "2.0"}


def test_a_pth_file_can_print(place):
    make_wheel(place.directory / "wheels", "loud", "1.0", {"loud.pth": "import sys; print('loaded', flush=True)"})
    place.write({"pyproject.toml": project("loud", more=FLAT), "job.py": "print('ran')"})
    assert place.run(f"blixard run {PROJECT} job.py").stdout == "loaded\nran\n"


def test_python_version_selects_the_locked_package(place):
    other = find_python(f">=3.11,!={platform.python_version()}").version.split()[0]
    pins = (f"alpha==1.0; python_full_version != '{other}'", f"alpha==2.0; python_full_version == '{other}'")
    place.write({"pyproject.toml": project(*pins), ".python-version": other})
    place.run("uv lock")
    assert place.installed(f"blixard run {PROJECT}") == {"alpha": ["2.0", "public"]}
