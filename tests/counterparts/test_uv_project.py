"""A uv project submits jobs, from Python and the command line, to a server that has only Blixard installed."""

import json
import os
import signal
import subprocess
import sys

import pytest
from uv import find_uv_bin

from tests.counterparts.index_rig import make_sdist, make_wheel, pypiserver
from tests.counterparts.install import find_environment, install
from tests.integration.serve_rig import running
from tests.waiting import PATIENCE

PYPROJECT = """
[project]
name = "shop"
version = "1.0"
requires-python = ">=3.11"
dependencies = ["polars", "greeting"]

[[tool.uv.index]]
url = "{index}"
default = true
"""
JOBS = """
import importlib.metadata, json
import blixard

app = blixard.App("shop")

@app.job(image=blixard.Image(lock="uv.lock"))
def total(text):
    import polars
    versions = {name: importlib.metadata.version(name) for name in ("polars", "polars-runtime-32", "greeting")}
    return {"sum": polars.Series([int(word) for word in text.split()]).sum(), **versions}

@app.job(image=blixard.Image(packages=["greeting<2"]))
def greet(_=None):
    import greeting
    return greeting.VERSION

@app.job(image=blixard.Image(lock="uv.lock"))
def parent():
    return blixard.current_job().submit(total, "5")

if __name__ == "__main__":
    with blixard.Executor(image=blixard.Image(packages=["greeting<2"])) as executor:
        executed = executor.submit(greet).result()
    child = app.client.result(parent.submit().result())
    print(json.dumps([total.submit("1 2").result(), list(greet.map([0])), executed, json.loads(bytes(child.result))]))
"""
FIND = "import importlib.util, sys; print(*filter(importlib.util.find_spec, sys.argv[1:]))"
REPORT = "# /// script\n# dependencies = [{!r}]\n# ///\nimport greeting\nprint(greeting.VERSION)\n"


class Project:
    def __init__(self, directory, packages, server):
        self.directory, self.packages = directory, packages
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("UV_", "BLIXARD_"))}
        self.environment = {**inherited, "BLIXARD_SERVER__URL": server, "UV_CACHE_DIR": str(directory / ".cache")}

    def start(self, *command):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, cwd=self.directory, env=self.environment, text=True, **streams)

    def run(self, *command, code=0):
        with self.start(*command) as process:
            out, err = process.communicate(timeout=PATIENCE)
        assert process.returncode == code, out + err
        return out, err

    def blixard(self, *words, code=0):
        return self.run(sys.executable, "-m", "blixard", *words, code=code)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory, packages, data = map(tmp_path_factory.mktemp, ("shop", "packages", "data"))
    for wheel in install("polars_wheels").glob("*.whl"):
        (packages / wheel.name).symlink_to(wheel)
    make_wheel(packages, "greeting", "1.0")
    python = find_environment("demo") / "bin/python"
    with (
        pypiserver(packages) as index,
        running(data, worker=True, others={"images": {"index": index}, "vm": {"skip": True}}, python=python) as server,
    ):
        (directory / "pyproject.toml").write_text(PYPROJECT.format(index=index))
        (directory / "jobs.py").write_text(JOBS)
        (directory / "inputs.txt").write_text("1 2\n")
        project = Project(directory, packages, server.url)
        project.run(find_uv_bin(), "sync", "--python", sys.executable)
        make_wheel(packages, "polars", "99.0")  # Both are released after the project was locked.
        make_wheel(packages, "greeting", "2.0")
        yield project
        server.process.terminate()
        server.end()


def test_the_server_has_none_of_the_development_packages(project):
    (project.directory / "find.py").write_text(FIND)
    assert project.blixard("run", "find.py", "--", "msgspec", "pytest", "numpy", "polars")[0] == "msgspec\n"


def test_jobs_run_with_the_locked_versions(project):
    synced = json.loads(project.run(find_uv_bin(), "pip", "list", "--python", ".venv", "--format", "json")[0])
    locked = {package["name"]: package["version"] for package in synced}
    assert locked["greeting"] == "1.0"
    assert "add --requirements uv.lock" in project.blixard("run", "jobs.py:total", '"1 2"', code=2)[1]
    (project.directory / "plain.py").write_text("def total():\n    import polars\n")
    _, err = project.blixard("run", "plain.py:total", code=1)
    assert ("No module named 'polars'" in err, "--requirements uv.lock" in err) == (True, True)

    out, err = project.run(sys.executable, "jobs.py")
    assert json.loads(out) == [{"sum": 3, **locked}, ["1.0"], "1.0", {"sum": 5, **locked}]
    assert "ignored" not in err
    out, err = project.blixard("map", "--requirements", "uv.lock", "jobs.py:total", "inputs.txt")
    assert json.loads(out.partition("\t")[2]) == {"sum": 3, **locked}
    assert "applies only" not in err


def test_a_header_is_honored_or_fails_the_job(project):
    (project.directory / "old.py").write_text(REPORT.format("greeting<2"))
    (project.directory / "unknown.py").write_text(REPORT.format("no-such-package").replace("greeting", "sys"))

    assert project.blixard("run", "old.py")[0] == "1.0\n"
    (project.directory / "more.py").write_text(REPORT.format("greeting<2") + "import rich\n")
    assert "add its package to the job's image: --with rich" in project.blixard("run", "more.py", code=1)[1]
    (project.directory / "bare.py").write_text("import missing\n")
    assert "or install it for" in project.blixard("run", "--isolation", "minimal", "bare.py", code=1)[1]
    _, err = project.blixard("run", "unknown.py", code=1)
    assert ("warning" in err, "Traceback" in err, "no-such-package" in err) == (False, False, True), err


def test_a_name_pins_its_versions_until_it_is_rebuilt(project):
    command = ("map", "--resume", "--image", "tools", "jobs.py:greet", "inputs.txt")
    project.blixard("image", "build", "tools", "--with", "greeting")
    make_wheel(project.packages, "greeting", "3.0")

    assert project.blixard(*command)[0] == '1 2\t"2.0"\n'
    assert "greeting==2.0" in project.blixard("image", "list")[0]
    _, err = project.blixard("image", "build", "tools", "--with", "no-such-package", code=2)
    assert "no-such-package" in err
    assert "attached to" in project.blixard(*command)[1]
    project.blixard("image", "build", "tools", "--with", "greeting")
    assert project.blixard(*command)[0] == '1 2\t"3.0"\n'
    project.blixard("image", "prune")
    assert json.loads(project.blixard("image", "prune", "tools", "--json")[0])["names"] == ["tools"]
    assert "there is no image 'tools'" in project.blixard(*command, code=2)[1]


def test_run_shows_the_build_and_ctrl_c_cancels_the_job(project):
    make_sdist(project.packages, "slow", "import signal; signal.pause()")

    with project.start(sys.executable, "-m", "blixard", "run", "--id", "slow", "--with", "slow", "--", "true") as run:
        try:
            assert " is building its image (" in run.stderr.readline()
            assert " is building its image (" in project.blixard("why", "slow")[0]
        finally:
            run.send_signal(signal.SIGINT)
        assert "was cancelled" in run.communicate(timeout=PATIENCE)[1]
    assert run.returncode == -signal.SIGINT
