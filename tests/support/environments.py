"""Creates virtual environments for tests and benchmarks, in the cache that ``scripts/venv`` uses."""

from __future__ import annotations

import fcntl
import functools
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from importlib import metadata
from pathlib import Path

from blixard.execution.images.runtime import MIN_PYTHON
from tests.cache import CACHE

ROOT = Path(__file__).resolve().parents[2]
CONSTRAINTS = ROOT / "scripts/constraints.txt"


def output(*command: str | Path) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def install_cluster_store(venv: Path) -> Path:
    """Install the store that is built from the environment's own sources. Each version is compiled once."""
    output(venv / "bin/python", "-m", "blixard.core.cluster.binding")
    return venv


def create_once(name: str, state: str, create: Callable[[Path], object]) -> Path:
    """Return a directory in the cache. Create it again if ``state`` has changed."""
    directory = CACHE / name
    ready = directory / "ready"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not ready.exists() or ready.read_text() != state:
            print(f"  setting up {directory}", file=sys.stderr, flush=True)
            shutil.rmtree(directory, ignore_errors=True)
            create(directory)
            ready.write_text(state)
    return directory


@functools.cache
def _tools() -> Path:
    return Path(output(ROOT / "scripts/venv", "uv"), "bin")


@functools.cache
def index_variables() -> dict[str, str]:
    """Return the variables that make uv use pip's index."""
    configured = subprocess.run(
        [_tools() / "pip", "config", "get", "global.index-url"], check=False, capture_output=True
    )
    index = os.environ.get("UV_DEFAULT_INDEX") or os.environ.get("PIP_INDEX_URL") or configured.stdout.decode().strip()
    return {"UV_DEFAULT_INDEX": index} if index else {}


def pip_install(venv: Path, *arguments: str | Path) -> None:
    options = ["--quiet", "--system-certs", "--compile-bytecode", "--python", str(venv)]
    subprocess.run(
        [_tools() / "uv", "pip", "install", *options, *arguments], env=os.environ | index_variables(), check=True
    )


def create_venv(name: str, state: str, install: Callable[[Path], object]) -> Path:
    def create(venv: Path) -> None:
        output(sys.executable, "-m", "venv", "--without-pip", venv)
        install(venv)

    return create_once(f"venv-{name}", f"{sys.base_prefix} {sys.version}\n{state}", create)


def install_portable_python() -> Path:
    """Return the prefix of a Python that can be copied into a machine or container whose Debian has an older one."""
    version = (ROOT / ".python-version").read_text().strip()
    options = ("-qy", "--always-copy", "--override-channels", "--channel", "conda-forge", f"python={version}")
    return create_once(
        "portable-python", version, lambda prefix: output("micromamba", "create", "-p", prefix, *options)
    )


def download_msgspec() -> Path:
    """Return the wheel for Python 3.11, the oldest that an image may have."""
    wanted = f"msgspec=={metadata.version('msgspec')}"
    download = (sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:", "--python-version=3.11")
    directory = create_once("msgspec-3.11", wanted, lambda directory: output(*download, "--dest", directory, wanted))
    return next(directory.glob("*.whl"))


def install_for_oldest_python(*packages: str) -> Path:
    """Return a directory with the pinned versions of these packages, for the oldest Python that a job may have."""

    def install(directory: Path) -> None:
        options = ("--python-version", MIN_PYTHON, "--constraint", CONSTRAINTS, "--no-compile-bytecode")
        pip_install(Path(sys.prefix), "--target", directory, *options, *packages)

    return create_once(f"python-{MIN_PYTHON}-{'-'.join(packages)}", CONSTRAINTS.read_text(), install)


def install_commit(commit: str, name: str = "release") -> Path:
    """Return an environment with Blixard as of a commit of this repository."""

    def install(venv: Path) -> None:
        with tempfile.TemporaryDirectory() as source:
            output("git", "archive", "--output", f"{source}/release.tar", commit)
            output("tar", "--extract", "--directory", source, "--file", f"{source}/release.tar")
            # Today's pins can be beyond the release's upper bounds.
            pip_install(venv, "--constraint", source / CONSTRAINTS.relative_to(ROOT), source, "pip")

    return create_venv(f"{name}-{commit}", "", install)
