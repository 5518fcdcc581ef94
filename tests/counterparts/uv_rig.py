"""Projects and indexes on which both uv and Blixard run."""

import contextlib
import functools
import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests.counterparts.index_rig import make_sdist, make_wheel
from tests.support import previous_release
from tests.waiting import PATIENCE

JOB = """
import importlib.metadata, json
found = importlib.metadata.distributions()
print(json.dumps({each.name: [each.version, getattr(__import__(each.name), "ORIGIN", "")] for each in found}))
"""
BACKEND = '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"\n'
PRIVATE = '[[tool.uv.index]]\nname = "corp"\nurl = "<private>"\n'
EXPLICIT = f'{PRIVATE}explicit = true\n[tool.uv.sources]\ncorp = {{ index = "corp" }}\n'
FLAT = '[[tool.uv.index]]\nurl = "./wheels"\nformat = "flat"\n'
OPTIONAL = 'optional-dependencies.more = ["corp"]\n[dependency-groups]\ndev = ["old"]\ndocs = ["beta"]\n'
WHEEL = "<private>/corp/corp-3.0-py3-none-any.whl"
GIT = "git+<private>/tool/.git"
PYTHON = os.path.realpath(sys.executable)


def project(*dependencies, more="", name="shop"):
    start = f'[project]\nname = "{name}"\nversion = "1.0"\nrequires-python = ">=3.11"\n'
    return f"{start}dependencies = {json.dumps(dependencies)}\n{more}"


def package(directory, name, *dependencies, more=""):
    return {
        f"{directory}/pyproject.toml": project(*dependencies, name=name, more=more + BACKEND),
        f"{directory}/src/{name}/__init__.py": "ORIGIN = 'source'\ndef main(): print(ORIGIN)\n",
    }


def script(*dependencies, more=""):
    header = f"# /// script\ndependencies = {json.dumps(dependencies)}\n{more}///".replace("\n", "\n# ")
    return {"job.py": header + JOB}


def publish(directory, origin, name, version, *requires):
    directory.mkdir(parents=True, exist_ok=True)
    return make_wheel(directory, name, version, {f"{name}.py": f"ORIGIN = {origin!r}"}, requires=requires)


class Handler(SimpleHTTPRequestHandler):
    """Publishes hashes, except for the private index."""

    def log_message(self, *_): ...

    def list_directory(self, path):
        if Path(self.directory).name == "private":
            return super().list_directory(path)
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        for file in Path(path).iterdir():
            self.wfile.write(
                f'<a href="{file.name}#sha256={hashlib.sha256(file.read_bytes()).hexdigest()}"></a>'.encode()
            )
        return None


@pytest.fixture(scope="module")
def values(tmp_path_factory):
    """What replaces each ``<name>`` in a test's files and commands."""
    root, found = tmp_path_factory.mktemp("indexes"), {}
    for entry in ("alpha 1.0", "alpha 2.0", "beta 1.0 alpha", "old 1.0 alpha<2", "corp 1.0", "source 0.9"):
        name, *rest = entry.split()
        found[name] = hashlib.sha256(publish(root / "public" / name, "public", name, *rest).read_bytes()).hexdigest()
    make_sdist(root / "public/source", "source")
    publish(root / "private/corp", "private", "corp", "3.0")
    publish(root / "private/alpha", "private", "alpha", "1.0")
    (repository := root / "private/tool").mkdir()
    for name, text in package(repository, "tool").items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    for words in (
        "init",
        "add .",
        "-c user.name=test -c user.email=test@example.org commit -m first",
        "update-server-info",
    ):
        subprocess.run(["git", *words.split()], cwd=repository, check=True, capture_output=True)
    shutil.copytree(root / "public", root / "mirror")
    with contextlib.ExitStack() as stack:
        for name in ("public", "private", "mirror"):
            server = stack.enter_context(
                ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Handler, directory=root / name))
            )
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
            found[name] = f"http://127.0.0.1:{server.server_port}"
        yield found


class Place:
    """A project's directory, on a host whose configuration of uv names the public index."""

    def __init__(self, root, values):
        self.directory, self.data = root / "my project", root / "data"
        self.values = values | {"here": self.directory.as_uri()}
        self.environment = {
            **{
                name: value for name, value in os.environ.items() if not name.startswith(("UV_", "PIP_", "VIRTUAL_ENV"))
            },
            "XDG_CONFIG_HOME": str(root / "config"),
            "UV_CACHE_DIR": str(root / "cache"),
            "UV_PYTHON": PYTHON,
        }
        publish(self.directory / "wheels", "local", "corp", "1.0")
        # Blixard bundles the modules that a job imports by name.
        imports = "def unused(): import shop, tool\n"
        self.write({"job.py": JOB + imports, "../config/uv/uv.toml": 'index-url = "<public>"'})

    def fill(self, text):
        for name, value in self.values.items():
            text = text.replace(f"<{name}>", value)
        return text

    def write(self, files):
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(self.fill(text))

    def run(self, command, *, fails=False):
        program, *words = shlex.split(self.fill(command))
        start = {"uv": [find_uv_bin()], "blixard": [sys.executable, "-m", "blixard", "--data-dir", self.data]}
        start["previous"] = (
            [previous_release.blixard("0.3.0"), "--data-dir", self.data] if program == "previous" else []
        )
        done = subprocess.run(
            [*start.get(program, [program]), *words],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done

    def installed(self, command):
        return json.loads(self.run(f"{command} job.py").stdout)

    def install_with_uv(self, flags):
        """Return what uv installs for Blixard's flags."""
        if ".txt" not in flags and "pylock" not in flags:
            others = flags.split(" ", 2)[2:] if flags.startswith("--requirements") else [flags]
            return self.installed(f"uv run --isolated {''.join(others)}")
        self.run("uv venv ../venv")
        self.run(f"uv pip install --python ../venv {flags.replace('--with ', '')}")
        return self.installed("../venv/bin/python")


@pytest.fixture
def place(tmp_path, values):
    return Place(tmp_path, values)


TEXT, PROJECT, LOCK = "--requirements r.txt", "--requirements pyproject.toml", "--requirements uv.lock"
OLDER = "uv lock --upgrade-package alpha==1.0"
TOOL = package("../tool", "tool", "old")
WORKSPACE = {
    "../pyproject.toml": '[tool.uv.workspace]\nmembers = ["my*", "tool", "other"]\n',
    **package(".", "shop", "tool", more="[tool.uv.sources]\ntool = { workspace = true }\n"),
    **package("../other", "other", "corp"),
    **TOOL,
}
PATH_SOURCE = '[tool.uv.sources]\ntool = { path = "../tool" }\n'
