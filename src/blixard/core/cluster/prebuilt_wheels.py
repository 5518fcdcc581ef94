"""Install the cluster store from a prebuilt wheel, if the release has any.

``make dist`` records a release's wheels and their hashes in ``store_wheels.json``. The installer fetches them from a
package index or from ``PIP_FIND_LINKS``, and the hashes rule out any other package of the same name. A checkout has no
such file and builds the store from source.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from blixard.core.cluster.binding import PACKAGE
from blixard.system.installation import choose_installer

MANIFEST = Path(__file__).with_name("store_wheels.json")
LIBRARY = ".so"
INSTALL_SECONDS = 300.0


class PrebuiltWheel(msgspec.Struct, frozen=True):
    """A prebuilt wheel. ``digest`` is its SHA-256, and ``library`` the compiled library's hash in its ``RECORD``."""

    version: str
    digest: str
    library: str


def describe_wheel(wheel: Path) -> PrebuiltWheel:
    """Return the release metadata for a wheel of the store."""
    with zipfile.ZipFile(wheel) as archive:
        record = next(name for name in archive.namelist() if name.endswith(".dist-info/RECORD"))
        lines = archive.read(record).decode().splitlines()
    library = next(line.split(",")[1] for line in lines if line.split(",")[0].endswith(LIBRARY))
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    return PrebuiltWheel(wheel.name.split("-")[1], digest, library.removeprefix("sha256="))


def read_manifest(path: Path = MANIFEST) -> list[PrebuiltWheel]:
    """Return the wheels published with this release. A checkout has none."""
    return msgspec.json.decode(path.read_bytes(), type=list[PrebuiltWheel]) if path.exists() else []


def is_installed(wheels: Iterable[PrebuiltWheel]) -> bool:
    """Return whether the store is installed from one of these wheels."""
    try:
        files = importlib.metadata.distribution(PACKAGE).files or []
    except importlib.metadata.PackageNotFoundError:
        return False
    found = {file.hash.value for file in files if file.hash is not None and file.name.endswith(LIBRARY)}
    return not found.isdisjoint(wheel.library for wheel in wheels)


def install_prebuilt(wheels: Iterable[PrebuiltWheel], report: Callable[[str], None]) -> bool:
    """Install the prebuilt wheel for this platform. If that fails, report why to ``report`` and return False."""
    versions: dict[str, list[str]] = {}
    for wheel in wheels:
        versions.setdefault(wheel.version, []).append(f"--hash=sha256:{wheel.digest}")
    lines = [f"{PACKAGE}=={version} {' '.join(hashes)}\n" for version, hashes in versions.items()]
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as requirements:
        requirements.writelines(lines)
        requirements.flush()
        options = ["--no-deps", "--only-binary", ":all:", "--require-hashes", "--requirement", requirements.name]
        command = choose_installer(
            ["--disable-pip-version-check", "install", "--retries", "1", "--force-reinstall", *options],
            ["pip", "install", "--python", sys.executable, "--reinstall", *options],
        )
        try:
            result = subprocess.run(
                command, capture_output=True, text=True, errors="replace", timeout=INSTALL_SECONDS, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            report(f"could not install a prebuilt wheel of the cluster store: {error}")
            return False
    if result.returncode:
        last = next(iter(result.stderr.strip().splitlines()[-1:]), f"exit code {result.returncode}")
        report(
            f"no prebuilt wheel of the cluster store is available for this platform ({last.strip()}); building from "
            "source"
        )
    return result.returncode == 0
