"""Installs Blixard, its previous release and the peers into the cache that ``scripts/venv`` uses."""

from __future__ import annotations

import functools
import hashlib
import shutil
from pathlib import Path

from tests.support import previous_release
from tests.support.environments import (
    CONSTRAINTS,
    create_once,
    create_venv,
    install_cluster_store,
    install_commit,
    output,
    pip_install,
)

ROOT = Path(__file__).resolve().parents[1]
RELEASE = previous_release.VERSION
RELEASE_COMMIT = previous_release.COMMITS[RELEASE]


@functools.cache
def checkout(requirements: Path | None = None) -> Path:
    """Return an environment with this checkout, installed as users do, since that affects how fast sandboxes start."""
    name = "bench-" + hashlib.sha256(f"{ROOT} {requirements}".encode()).hexdigest()[:16]
    venv = create_venv(name, "", lambda venv: (venv / "checkout").write_text(str(ROOT)))  # scripts/venv prunes by it
    pip_install(venv, "--constraint", CONSTRAINTS, "--reinstall-package", "blixard", ROOT, "pip")
    if requirements:  # Their pins may conflict with those of our development tools.
        pip_install(venv, "--requirement", requirements)
    return venv


@functools.cache
def release() -> Path:
    return install_commit(RELEASE_COMMIT)


@functools.cache
def checkout_with_cluster() -> Path:
    return install_cluster_store(checkout())


@functools.cache
def release_with_cluster() -> Path:
    """Return a second environment of the release, because the tests share the first."""
    return install_cluster_store(install_commit(RELEASE_COMMIT, "bench-cluster"))


@functools.cache
def peers() -> Path:
    requirements = ROOT / "benches/peers/requirements.txt"
    return create_venv(
        "bench-peers", requirements.read_text(), lambda venv: pip_install(venv, "--requirement", requirements)
    )


def python_3_14(requirements: Path) -> Path:
    """Return an environment without Blixard, for libraries that have no build for its Python."""

    def create(venv: Path) -> None:
        output(ROOT / "scripts/uv", "venv", "--quiet", "--no-project", "--python", "3.14", venv)
        pip_install(venv, "--requirement", requirements)

    return create_once("venv-bench-3.14", requirements.read_text(), create)


def postgres() -> Path:
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    return debian[-1] if debian else _find_server("postgres", "postgresql=15").resolve()


def redis() -> Path:
    return _find_server("redis-server", "redis-server=8.8.0")


def temporal() -> Path:
    return _find_server("temporal", "temporalio-cli=1.7.0")


def _find_server(program: str, package: str) -> Path:
    """Return the host's program, or else install it from conda-forge."""
    if found := shutil.which(program):
        return Path(found)  # not resolved: Debian's redis-server is a symlink to a program that checks its name

    def create(prefix: Path) -> None:
        if not shutil.which("micromamba"):
            raise RuntimeError(f"{program} is missing: install it, or micromamba, which gets it from conda-forge")
        output("micromamba", "create", "-qy", "--prefix", prefix, "--override-channels", "-c", "conda-forge", package)

    return create_once(f"conda-{program}", package, create) / "bin" / program
