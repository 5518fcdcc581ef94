"""A project's own code gives the same results in a job as with `uv run`."""

import sys

import pytest

from tests.counterparts.uv_rig import PROJECT, package, place, script, values
from tests.support import previous_release

__all__ = ["place", "values"]

SHOP = {
    **package(".", "shop", more='entry-points.dialects.shop = "shop.queries:read"\n'),
    "src/shop/queries.py": "import pathlib\n"
    "def read(): return sorted(each.read_text() for each in pathlib.Path(__file__).parent.glob('sql/*.sql'))",
    "src/shop/sql/a.sql": "first",
    "src/shop/sql/b.sql": "second",
}
PLUGIN = "import importlib.metadata\nprint(importlib.metadata.entry_points(group='dialects')['shop'].load()())"
MAP = """
import blixard, os
@blixard.App("a").job(image=blixard.Image(lock="pyproject.toml"))
def draw(_):
    import shop
    return os.urandom(8).hex()
if __name__ == "__main__":
    print(*draw.map([1], resume=True))
"""
WORKFLOW = """
import blixard, pathlib
app = blixard.App("a")
@app.job(CHILD)
def load():
    return (pathlib.Path(__file__).parent / "sql/a.sql").read_text()
@app.job(workflow=True, OPTIONS)
def flow():
    return load.submit().result()
if __name__ == "__main__":
    run = flow.submit()
    print(run.id)
    print(run.result())
"""


@pytest.fixture
def shop(place):
    place.write(SHOP)
    place.environment["BLIXARD_STORAGE__DATA_DIR"] = str(place.data)
    return place


def test_entry_point_and_data_files(shop):
    shop.write({"job.py": PLUGIN})
    expected = shop.run("uv run --isolated job.py").stdout
    shop.run("git init")
    shop.write({".gitignore": "private.sql", "src/shop/sql/private.sql": "ignored"})
    shop.run("git init --separate-git-dir=.git/nested src/shop/nested")  # as in a submodule
    shop.write({"src/shop/nested/.gitignore": "key.json", "src/shop/nested/key.json": "ignored"})
    done = shop.run(f"blixard run {PROJECT} job.py")
    assert done.stdout == expected == "['first', 'second']\n"
    assert "src/shop/sql/a.sql, src/shop/sql/b.sql;" in done.stderr
    uploaded, _, ignored = done.stderr.partition("files that Git ignores")
    assert ("key.json" in uploaded, "key.json" in ignored) == (False, True)


@pytest.mark.release
def test_map_of_0_4_resumes(shop):
    shop.write({"job.py": MAP, "list": "a\n"})
    command = f"map {PROJECT} job.py:draw list"
    first = shop.run(f"{previous_release.blixard('0.4.0')} {command}")
    second = shop.run(f"blixard {command} --resume")
    assert second.stdout == first.stdout
    assert "started without the project's data files" in second.stderr
    shop.write({"src/shop/sql/a.sql": "edited"})
    assert shop.run(f"blixard {command} --resume").stdout != first.stdout


@pytest.mark.release
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
def test_map_from_python_resumes(shop, version):
    shop.write({"job.py": MAP.replace("pyproject.toml", "uv.lock").replace("import shop", "")})
    shop.run("uv lock")
    first = shop.run(f"{previous_release.python(version)} job.py")
    assert shop.run(f"{sys.executable} job.py").stdout == first.stdout


@pytest.mark.release
def test_child_reads_package_data(shop):
    image = "image=blixard.Image(lock='uv.lock')"
    shop.write({"src/shop/flow.py": WORKFLOW.replace("CHILD", image).replace("OPTIONS", image)})
    shop.run("uv lock")
    assert shop.run(f"{sys.executable} src/shop/flow.py").stdout.split()[1] == "first"


@pytest.mark.release
def test_retry_applies_include(shop):
    include = "include=['shop/sql']"
    code = WORKFLOW.replace("CHILD", include)
    shop.write({"src/shop/flow.py": code.replace("OPTIONS", "")})
    run = shop.run(f"{sys.executable} src/shop/flow.py", fails=True).stdout.strip()
    shop.write({"src/shop/flow.py": code.replace("OPTIONS", include)})
    shop.run(f"blixard retry --new-code {run}")
    assert "completed" in shop.run(f"blixard wait {run}").stdout


@pytest.mark.release
def test_old_python_version_is_explained(shop):
    shop.write({".python-version": "3.10\n"})
    assert "scripts and functions need 3.11" in shop.run(f"blixard run {PROJECT} job.py").stderr


def test_header_with_a_missing_source_fails(place):
    place.write(script("ledger @ <public>/ledger-1.0-py3-none-any.whl"))
    assert "ImageBuildFailed" in place.run("blixard run job.py", fails=True).stderr


def test_failed_build_is_logged(place):
    manifest = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    backend = "for number in range(40): print(f'line {number}.')\nraise SystemExit(1)"
    place.write({"r.txt": "broken @ <here>/broken", "broken/pyproject.toml": manifest, "broken/backend.py": backend})
    error = place.run("blixard run --requirements r.txt -- true", fails=True).stderr
    assert "Failed to build" in error.partition("ImageBuildFailed")[2]
    log = place.run("blixard logs last")
    assert "line 0." in log.stdout + log.stderr
