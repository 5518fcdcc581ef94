"""Give a VM the packages of an image. They were built for a Python on the host, and the guest uses its own."""

from __future__ import annotations

import tempfile
from pathlib import Path

import msgspec

from blixard.execution.backends.environment import SYSTEM_PATH
from blixard.execution.backends.outcomes import AttemptRefused, refused_outcome
from blixard.execution.backends.sandbox.plan import IMAGE, IMAGE_PYTHON_FILE, VENV, ImagePython
from blixard.execution.vm.image.spec import DEFAULT_SUITE, GUEST_PYTHON

_PYTHON = f"python{GUEST_PYTHON[DEFAULT_SUITE]}"
_SITE_PACKAGES = f"lib/{_PYTHON}/site-packages"
_SCRIPTS = f"{IMAGE}/scripts"
_BLIXARD, _MSGSPEC = "/opt/blixard/lib", "/opt/blixard/site-packages"


def plan_image(files: str, scratch: Path) -> tuple[dict[str, str], dict[str, str]]:
    """Return the directories to send (source to target) and the job's variables. Raises ``AttemptRefused``."""
    packages, scripts = (Path(files, "venv", name) for name in (_SITE_PACKAGES, "bin"))
    if any(path.resolve() != path for path in (packages, scripts)):  # the host would follow a symlink
        raise AttemptRefused(refused_outcome("ImageBuildFailed", "a package build replaced the image's environment"))
    has_msgspec = (packages / "msgspec").exists()
    environment = {
        "PATH": f"{VENV}/bin:{_SCRIPTS}:{SYSTEM_PATH}",
        "VIRTUAL_ENV": VENV,
        "PYTHONPATH": _BLIXARD if has_msgspec else f"{_BLIXARD}:{_MSGSPEC}",
    }
    frame = scratch / f"guest-image-{has_msgspec:d}"
    if not frame.exists():
        _create_empty_venv(
            frame, ImagePython(f"{VENV}/bin/python", environment, None if has_msgspec else f"{VENV}/{_SITE_PACKAGES}")
        )
    return {str(frame): IMAGE, str(packages): f"{VENV}/{_SITE_PACKAGES}", str(scripts): _SCRIPTS}, environment


def _create_empty_venv(frame: Path, python: ImagePython) -> None:
    """Create an empty virtual environment of the guest's Python, into which the packages are mounted."""
    with tempfile.TemporaryDirectory(dir=frame.parent) as name:
        made = Path(name, "frame")
        for directory in ("scripts", "venv/bin", f"venv/{_SITE_PACKAGES}"):
            (made / directory).mkdir(parents=True)
        (made / "venv/pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
        (made / IMAGE_PYTHON_FILE).write_bytes(msgspec.json.encode(python))
        for path in (made, *made.rglob("*")):
            path.chmod(0o755)
        for link in ("python", "python3", _PYTHON):
            (made / "venv/bin" / link).symlink_to(f"/usr/bin/{_PYTHON}")
        try:
            made.rename(frame)
        except OSError:
            if not frame.exists():  # Another job may have created the file already.
                raise
