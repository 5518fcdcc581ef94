"""The wheel and the examples in new uv projects, with the newest packages instead of the pins."""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib

import numpy as np
import pytest

from tests.counterparts.django_rig import Site, check_uploads_example
from tests.counterparts.install import find_uv, run
from tests.support.environments import CONSTRAINTS, ROOT, index_variables
from tests.support.examples import EXAMPLES, SCRIPTS, check_script
from tests.support.manual import Section
from tests.waiting import PATIENCE

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
CELERY_APP = """
from celery import Celery

app = Celery("shop", broker="blixard://shop", backend="file://results")

@app.task
def add(a, b):
    return a + b
"""


def uv(directory, *arguments):
    command = [find_uv(), "--quiet", "--system-certs", *arguments]
    return subprocess.check_output(command, cwd=directory, env=os.environ | index_variables(), text=True)


def locked_versions(project):
    return {(each["name"], each["version"]) for each in tomllib.loads((project / "uv.lock").read_text())["package"]}


def named_packages(*files):
    lines = [line for file in files for line in re.findall(r"pip install (.+)", file.read_text())]
    return shlex.split(" ".join(lines))


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    directory = tmp_path_factory.mktemp("dist")
    run(sys.executable, ROOT / "scripts/dist", "--without-store", "--into", directory)
    return next(directory.glob("blixard-*.whl"))


@pytest.fixture
def new_project(tmp_path, wheel):
    """Return a function that creates a project, and checks that adding the wheel changes none of its versions."""

    def create(*packages, example=None, extra=""):
        site = Site(tmp_path, stack, python=tmp_path / "project/.venv/bin/python")
        site.environment["PATH"] = f"{site.bin}:{os.defpath}"
        del site.environment["PYTHONPATH"]
        if example:
            shutil.copytree(EXAMPLES / example, site.project, dirs_exist_ok=True)
            packages = (*packages, *named_packages(*site.project.rglob("*.py")))
        uv(site.project, "init", "--bare", "--python", sys.executable)
        uv(site.project, "sync", "--python", sys.executable)
        if packages:
            uv(site.project, "add", *packages)
        before = locked_versions(site.project)
        uv(site.project, "add", f"blixard[{extra}] @ {wheel.as_uri()}")
        assert before <= locked_versions(site.project)
        return site

    with contextlib.ExitStack() as stack:
        yield create


def test_every_example_has_a_test():
    folders = {path.name for path in EXAMPLES.iterdir() if path not in SCRIPTS}
    folders -= {"__pycache__", "monitoring"}  # The latter has no program; test_prometheus.py loads its files.
    assert [name for name in folders if f"test_{name}" not in globals()] == []


def test_scripts(new_project, tmp_path_factory):
    site = new_project(*named_packages(*SCRIPTS))
    for script in SCRIPTS:
        check_script(script, tmp_path_factory.mktemp(script.stem), site.python)


def test_demo(new_project, capfd):
    new_project(example="demo").run("bash", ROOT / "scripts/demo")
    assert "counted 78498 primes" in capfd.readouterr().out


def test_upload_service(new_project):
    site = new_project("fastapi[standard]", "uvicorn", "cryptography", example="upload_service")
    site.start("server", "blixard", "serve")
    site.start("web", "uvicorn", "web:api", "--port", str(site.ports["web"]))
    upload = site.web.post("/uploads", files={"file": b"product\ntea\n"}).json()
    assert site.web.get(f"/uploads/{upload['id']}/result").json() == [{"product": "tea"}]
    assert "ignores the server's overrides" not in site.log("server")


def test_django_uploads(new_project):
    check_uploads_example(new_project(example="django_uploads", extra="django"))


def test_embeddings(new_project):
    site = new_project(example="embeddings")
    site.environment |= {
        name: value for name, value in os.environ.items() if re.match(r"(?i)HF_HUB_|SSL_|\w+_PROXY", name)
    }
    site.environment["HF_HUB_DISABLE_TELEMETRY"] = "1"
    site.environment["PATH"] += f":{os.environ['PATH']}"  # Its image needs an installed Python 3.14.
    (site.project / "texts.txt").write_text("A cat sleeps.\nThe kitten is taking a long nap.\nTaxes are due.\n")
    site.run("python", "embed.py", "texts.txt", "vectors.npy")
    cat, kitten, taxes = np.load(site.project / "vectors.npy")
    assert cat @ kitten > 0.4 > cat @ taxes


def test_celery(new_project):
    site = new_project("celery", extra="celery")
    (site.project / "shop.py").write_text(CELERY_APP)
    (site.project / "results").mkdir()
    site.start("server", "blixard", "serve", "--no-worker")
    site.environment["BLIXARD_SERVER"] = site.url
    site.start("worker", "celery", "-A", "shop", "worker", "-c", "1")
    site.run("python", "-c", f"import shop; assert shop.add.delay(1, 2).get({PATIENCE}) == 3")


@pytest.mark.parametrize("source", ["pins", "guide"])
def test_intel_mac_compiles_nothing(tmp_path, source):
    """The resolution stays the same when source distributions are forbidden."""
    guide = Section("install.md", "Intel Macs").inline("--only-binary").split()
    options = guide if source == "guide" else ["--constraint", CONSTRAINTS, "--extra", "dev"]
    command = ["pip", "compile", "--no-header", "--python", sys.executable, "--python-platform", "x86_64-apple-darwin"]
    command += [ROOT / "pyproject.toml", *options]
    resolved = uv(tmp_path, *command)
    assert "cryptography==" in resolved
    assert resolved == uv(tmp_path, *command, "--only-binary", ":all:")
