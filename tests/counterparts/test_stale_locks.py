"""A project's lock is refused exactly if ``uv lock --check`` refuses it."""

import contextlib

import pytest

from blixard import Image
from blixard.errors import ImageBuildFailed
from tests.counterparts.image_rig import resolve_image
from tests.counterparts.uv_rig import (
    EXPLICIT,
    FLAT,
    GIT,
    OPTIONAL,
    PATH_SOURCE,
    PRIVATE,
    TOOL,
    WHEEL,
    WORKSPACE,
    package,
    place,
    project,
    publish,
    script,
    values,
)

__all__ = ["place", "values"]

BACKEND = """
import pathlib, zipfile
def build_wheel(directory, config_settings=None, metadata_directory=None):
    requires = pathlib.Path("requires.txt").read_text()
    with zipfile.ZipFile(f"{directory}/shop-1.0-py3-none-any.whl", "w") as wheel:
        metadata = f"Metadata-Version: 2.1\\nName: shop\\nVersion: 1.0\\nRequires-Dist: {requires}"
        for name, text in {"METADATA": metadata, "WHEEL": "Wheel-Version: 1.0", "RECORD": ""}.items():
            wheel.writestr(f"shop-1.0.dist-info/{name}", text)
    return "shop-1.0-py3-none-any.whl"
build_editable = build_wheel
"""


def dynamic(line):
    system = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    manifest = project("alpha", more=system).replace(line, f'dynamic = ["{line.split()[0]}"]')
    return {"pyproject.toml": manifest, "backend.py": BACKEND, "requires.txt": "alpha"}


def setting(line):
    return project("beta", more=f"[tool.uv]\n{line}")


STALE = {
    "removed": (project("corp", "alpha"), project("corp")),
    "marker": (project("alpha; os_name == 'nt'"), project("alpha")),
    "group": (project(more=OPTIONAL), project(more=OPTIONAL.replace('["old"]', "[]"))),
    "constraint": (project("beta"), setting('constraint-dependencies = ["alpha<2"]')),
    "override": (project("beta"), setting('override-dependencies = ["alpha==1.0"]')),
    "resolution": (project("beta"), setting('resolution = "lowest"')),
    "source": (project("corp"), project("corp", more=EXPLICIT)),
    "default-index": (project("corp"), project("corp", more=f"{PRIVATE}default = true")),
    "index-url": (project("beta"), setting('index-url = "<mirror>"')),
    "moved-index": (project("corp", more=PRIVATE.replace("private", "mirror")), project("corp", more=PRIVATE)),
    "member": (WORKSPACE, package("../tool", "tool", "beta")),
    "path": ({"pyproject.toml": project("tool", more=PATH_SOURCE), **TOOL}, package("../tool", "tool", "beta")),
    "script": (script("alpha", "corp"), script("alpha")),
    "dynamic": (dynamic('dependencies = ["alpha"]'), {"requires.txt": "alpha<2"}),
}
CURRENT = {
    "added-index": (project("corp"), project("corp", more=PRIVATE)),
    "slash": (setting('index-url = "<mirror>/"'), {}),
    "links": (project("corp", "alpha", more='[tool.uv]\nfind-links = ["wheels"]'), {}),
    "two-indexes": (project("corp", "beta", more=EXPLICIT), {}),
    "url": (project(f"corp @ {WHEEL}", f"tool @ {GIT}"), {}),
    "virtual-member": (WORKSPACE | {"../other/pyproject.toml": project("corp", name="other")}, {}),
    "dynamic-version": (dynamic('version = "1.0"'), {}),
    "dynamic-dependencies": (dynamic('dependencies = ["alpha"]'), {}),
    "blixard": (script("blixard", "alpha", more=FLAT), {}),
}
ALWAYS = {"constraint", "moved-index", "dynamic-version", "virtual-member"}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in ALWAYS else pytest.mark.release) for name in STALE | CURRENT]
)
async def test_a_lock_is_stale_as_for_uv(place, tmp_path, name):
    before, after = ({"pyproject.toml": each} if isinstance(each, str) else each for each in (STALE | CURRENT)[name])
    file, flag = ("job.py", "--script job.py") if "job.py" in before else ("pyproject.toml", "")
    publish(place.directory / "wheels", "local", "blixard", "1.0")
    place.write(before)
    place.run(f"uv lock {flag}")
    place.write(after)
    place.run(f"uv lock --check --no-cache {flag}", fails=name in STALE)
    with pytest.raises(ImageBuildFailed, match="out of date") if name in STALE else contextlib.nullcontext():
        await resolve_image(tmp_path, place.values["public"], Image(lock=place.directory / file))


@pytest.mark.parametrize("file", ["job.py", "pyproject.toml"])
async def test_a_lock_from_an_older_python_is_current(place, tmp_path, file):
    manifest = project("alpha").replace('requires-python = ">=3.11"', "")
    place.write(script("alpha") | {"pyproject.toml": manifest})
    place.run(f"uv lock --python 3.11 {'--script job.py' * (file == 'job.py')}")
    pins = await resolve_image(tmp_path, place.values["public"], Image(lock=place.directory / file))
    assert pins.packages == {"alpha": "2.0"}


@pytest.mark.release
@pytest.mark.parametrize(("file", "after"), [("pyproject.toml", "alpha"), ("uv.lock", "alpha<2")])
async def test_a_lock_is_kept_despite_a_mirror_or_if_named(place, tmp_path, file, after):
    place.write({"pyproject.toml": project("alpha")})
    place.run("uv lock")
    place.write({"pyproject.toml": project(after)})
    pins = await resolve_image(tmp_path, place.values["mirror"], Image(lock=place.directory / file))
    assert pins.packages == {"alpha": "2.0"}


@pytest.mark.release
def test_a_script_with_a_stale_lock_does_not_run(place):
    place.write(script("alpha"))
    place.run("uv lock --script job.py")
    place.write({"job.py": script("alpha<2")["job.py"].partition("import ")[0]})
    assert "uv lock --script job.py" in place.run("blixard run job.py", fails=True).stderr


@pytest.mark.release
@pytest.mark.parametrize("line", ['version = "1.0"', 'dependencies = ["alpha"]'], ids=["stub", "built"])
async def test_a_version_comes_from_git(place, tmp_path, line):
    check = "import subprocess; assert subprocess.getoutput('git describe --tags') == 'v1.0'"
    place.write(dynamic(line) | {"backend.py": BACKEND + check})
    for words in ("init", "-c user.name=test -c user.email= commit --allow-empty -m first", "tag v1.0"):
        place.run(f"git {words}")
    place.run("uv lock")
    pins = await resolve_image(tmp_path, place.values["public"], Image(lock=place.directory / "pyproject.toml"))
    assert pins.packages == {"alpha": "2.0", "shop": "1.0"}
