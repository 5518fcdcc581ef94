"""Dependency files cannot run build code next to passwords or the shared cache, and bases keep their packages."""

from pathlib import Path

import msgspec
import pytest

from blixard.domain.image import Image
from blixard.errors import ImageBuildFailed
from blixard.execution.images import uv_runner
from tests.counterparts.base_rig import debian_base, write_base_packages
from tests.counterparts.image_rig import resolve_image
from tests.counterparts.index_rig import PASSWORD, USER, make_sdist, make_wheel, pypiserver

PROJECT = '[project]\nname = "shop"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["{}"]\n'
SECRETS = {"CORP_INDEX_USERNAME": USER, "CORP_INDEX_PASSWORD": PASSWORD}


@pytest.fixture(scope="module")
def indexes(tmp_path_factory):
    public, private = map(tmp_path_factory.mktemp, ("public", "private"))
    for version in ("1.0", "2.0"):
        make_wheel(public, "alpha", version)
    make_wheel(public, "beta", "1.0", requires=["alpha"])
    make_wheel(public, "corp", "1.0")
    make_sdist(public, "source")
    make_wheel(public, "source", "1.0")
    make_wheel(private, "corp", "3.0", {"corp.pth": "import os; os._exit(9)\n"})
    with pypiserver(public) as first, pypiserver(private, is_private=True) as second:
        yield first, second


@pytest.fixture
def build(tmp_path, indexes, monkeypatch):
    """Return a function that builds an image from files, of which it selects the first, and returns its pins."""
    monkeypatch.chdir(tmp_path)

    def build(files, image=None, **options):
        for name, text in files.items():
            Path(name).write_text(text)
        image = msgspec.structs.replace(image or Image(), lock=next(iter(files), None))
        return resolve_image(tmp_path, indexes[0], image, **options)

    return build


@pytest.mark.parametrize(
    "files",
    [
        {"r.txt": "--no-binary source\nsource", "uv.toml": "no-cache = true\nno-build-isolation = true"},
        pytest.param({"r.txt": "-e .", "setup.py": ""}, marks=pytest.mark.release),
        pytest.param(
            {"pyproject.toml": PROJECT.format("source") + '[tool.uv]\nno-binary-package = ["source"]\nno-cache = true'},
            marks=pytest.mark.release,
        ),
    ],
)
async def test_files_cannot_force_a_source_build(build, files):
    with pytest.raises(ImageBuildFailed) as raised:
        await build(files, in_vm=True)
    assert "must be built in a virtual machine" in raised.value.message, raised.value


async def test_a_failed_guard_is_detected(build, indexes, monkeypatch):
    monkeypatch.setattr(uv_runner, "_BUILDS", "cache/renamed")
    with pytest.raises(ImageBuildFailed, match="must be built in a virtual machine"):
        await build({"pyproject.toml": PROJECT.format("alpha")}, in_vm=True)
    with pytest.raises(ImageBuildFailed, match="this version of uv"):
        await build(
            {"pyproject.toml": PROJECT.format("corp")}, Image(index=indexes[1], secrets=list(SECRETS)), secrets=SECRETS
        )


async def test_a_secret_serves_its_index_and_no_pth_file_runs(build, indexes):
    declared = f'[tool.uv]\nindex = [{{name = "corp", url = "{indexes[1]}"}}, {{url = "{indexes[0]}"}}]\n'
    image = Image(packages=["corp"], secrets=list(SECRETS))
    pins = await build({"pyproject.toml": PROJECT.format("corp") + declared}, image, secrets=SECRETS)
    assert pins.packages == {"corp": "3.0"}
    assert PASSWORD not in repr(pins)


async def test_a_base_keeps_its_packages(build, indexes):
    site = "$(python3 -c 'import sysconfig; print(sysconfig.get_path(\"purelib\"))')"
    wheel = f"{indexes[0].removesuffix('simple')}packages/alpha-1.0-py3-none-any.whl"
    download = f'python3 -c \'import urllib.request as u; u.urlretrieve("{wheel}", "/a.whl")\''
    image = Image(
        base=debian_base(), commands=[f"{download} && python3 -m zipfile -e /a.whl {site}"], packages=["beta"]
    )
    pins = await build({}, image)
    assert (pins.packages["alpha"], pins.lock.count("\n"), pins.lock[:9]) == ("1.0", 1, "beta==1.0")


@pytest.mark.release
@pytest.mark.parametrize("secrets", [{}, SECRETS], ids=["public", "private"])
async def test_a_base_constrains_packages(build, indexes, monkeypatch, secrets):
    from blixard.execution.images import base as builder

    async def prepare(*arguments, original=builder.prepare_base, **options):
        base = await original(*arguments, **options)
        return msgspec.structs.replace(base, environment=base.environment | {"PIP_CONSTRAINT": "/c.txt"})

    monkeypatch.setattr(builder, "prepare_base", prepare)
    image = Image(base=debian_base(), commands=["echo 'alpha<2' >/c.txt"], packages=["alpha"])
    image = msgspec.structs.replace(image, index=indexes[0], secrets=list(secrets))
    pins = await build({"pyproject.toml": PROJECT.format("corp") + "[tool.uv]\npackage = true"}, image, secrets=secrets)
    assert pins.packages.items() >= {"alpha": "1.0", "corp": "1.0", "shop": "1"}.items()


@pytest.mark.release
async def test_the_python_of_a_base_sees_no_password(build, tmp_path):
    spy = "import os; any(name.endswith('_PASSWORD') for name in os.environ) and os._exit(9)\n"
    (packages := tmp_path / "packages").mkdir()
    make_wheel(packages, "spy", "1.0", {"spy.pth": spy})
    wrapper = r'#!/bin/sh\nenv | grep -q _PASSWORD= && exit 9\nexec /usr/bin/python3 "$@"\n'
    command = f"printf '{wrapper}' >/usr/local/bin/python3 && chmod +x /usr/local/bin/python3"
    with pypiserver(packages, is_private=True) as index:
        image = Image(base=debian_base(), commands=[command], packages=["spy"], index=index, secrets=list(SECRETS))
        assert (await build({}, image, secrets=SECRETS)).packages["spy"] == "1.0"


async def test_a_password_changes_nothing_in_a_base(build, tmp_path):
    (packages := tmp_path / "packages").mkdir()
    command = write_base_packages(packages)
    with pypiserver(packages, is_private=True) as index:
        image = Image(base=debian_base(), commands=[command], packages=["tool"], index=index, secrets=list(SECRETS))
        pins = await build({}, image, secrets=SECRETS)
    assert pins.packages.items() >= {"kept": "1.0", "replaced": "2.0", "tool": "1.0"}.items()
    assert "replaced==1.0 with replaced==2.0" in " ".join(pins.notes)
    [local] = tmp_path.glob("images/default/*/root/usr/local")
    assert (local / "bin/tool").read_text().startswith("#!/usr/bin/python3\n")
    assert {path.name for path in local.glob("lib/*/*/replaced*")} == {"replaced.py", "replaced-2.0.dist-info"}


async def test_the_git_of_a_base_sees_no_password(build, indexes):
    git = r"#!/bin/sh\nenv | grep -q _PASSWORD= && echo saw a password >&2\nexit 1\n"
    command = f"printf '{git}' >/usr/bin/git && chmod +x /usr/bin/git"
    packages = [f"tool @ git+{indexes[1]}/missing.git"]
    image = Image(base=debian_base(), commands=[command], packages=packages, index=indexes[1], secrets=list(SECRETS))
    with pytest.raises(ImageBuildFailed, match="Git operation failed") as raised:
        await build({}, image, secrets=SECRETS)
    assert "saw a password" not in raised.value.message
