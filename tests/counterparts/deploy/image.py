"""Builds ``deploy/Dockerfile`` without a network. Run this module to prepare the tier and print the image's name.

Debian stands in for both public bases. The stage ``store`` runs, but finds the host's build of the cluster store in its
cache, and so compiles nothing.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import tomllib
from pathlib import Path

from blixard.core.cluster import binding
from tests.counterparts.deploy.podman_rig import IMAGE_STORE, ROOT, podman_host
from tests.counterparts.install import install, run

BASE = "localhost/base"


def tool(name):
    return install("deploy_tools") / "env/bin" / name


def build_image(target="cluster"):
    """Return the name of the checkout's image, or of an earlier build if ``BLIXARD_TEST_IMAGE`` names one."""
    if name := os.environ.get("BLIXARD_TEST_IMAGE"):
        return name
    inputs = ["deploy/Dockerfile", "native", "pyproject.toml", "scripts/constraints.txt", "src"]
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard", *inputs], cwd=ROOT, text=True)
    contents = (path.read_bytes() for line in sorted(listed.splitlines()) if (path := ROOT / line).exists())
    name = f"localhost/blixard:{target}-{hashlib.sha256(b''.join(contents)).hexdigest()[:16]}"
    IMAGE_STORE.mkdir(parents=True, exist_ok=True)
    with IMAGE_STORE.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with podman_host(builds=True) as host:
            if host.run("podman", "image", "exists", name, check=False).returncode:
                _build(host, name, target)
    return name


def _build(host, name, target):
    host.podman("image", "prune", "--all", "--force", "--filter", "until=72h")
    if host.run("podman", "image", "exists", BASE, check=False).returncode:
        host.podman("import", install("deploy_base") / "base.tar", BASE)
    (host.directory / "pip.conf").write_text("[global]\nno-index = true\nfind-links = /mnt\n")
    options = _provide_rust(host) if target == "cluster" else [f"--target={target}"]
    host.podman(
        *("build", "--pull-never", "--layers", "--network=host"),  # the private host's network
        f"--build-arg=BASE={BASE}",
        f"--volume={_download_wheels()}:/mnt:ro",
        f"--volume={host.directory}/pip.conf:/etc/pip.conf:ro",
        *options,
        *("--tag", name, "--file", ROOT / "deploy/Dockerfile", ROOT),
    )


def _provide_rust(host):
    """Return the build options without which the stage ``store`` fails."""
    sources = binding.find_sources()
    key = binding.digest_sources(sources, binding.find_cargo(sources))
    shutil.copytree(binding.find_cache() / "wheels" / key, host.directory / "cache/native/wheels" / key)
    toolchain = Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip())
    return [
        f"--build-arg=RUST={BASE}",
        f"--volume={host.directory}/cache:/cache",
        f"--volume={toolchain}:/root/.cargo:ro",
    ]


def _download_wheels():
    project, constraints = tomllib.loads((ROOT / "pyproject.toml").read_text()), ROOT / "scripts/constraints.txt"
    wanted = [*project["project"]["dependencies"], *project["build-system"]["requires"]]
    digest = hashlib.sha256(f"{wanted}{constraints.read_text()}".encode()).hexdigest()[:16]
    directory = IMAGE_STORE.with_name(f"wheels-{digest}")
    if not (directory / "ready").exists():
        pip = (install("package_index") / "bin/python", "-m", "pip", "download", "--quiet", "--only-binary=:all:")
        run(*pip, "--dest", directory, "--constraint", constraints, *wanted)
        (directory / "ready").touch()
    return directory


if __name__ == "__main__":
    install("deploy_tools")
    print(build_image())
