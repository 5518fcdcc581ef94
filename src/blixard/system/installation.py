"""Detects how Blixard was installed, in order to suggest commands that add a package or uninstall Blixard."""

from __future__ import annotations

import importlib.util
import os
import shlex
import sys
from collections.abc import Sequence

OWN_PACKAGES = ("blixard", "blixard-hiqlite")
_UV_RECEIPT = "uv-receipt.toml"
_PACKAGES_OF_MODULES = {
    "bs4": "beautifulsoup4",
    "cv2": "opencv-python-headless",
    "dateutil": "python-dateutil",
    "dotenv": "python-dotenv",
    "opentelemetry": "opentelemetry-sdk",
    "PIL": "pillow",
    "skimage": "scikit-image",
    "sklearn": "scikit-learn",
    "yaml": "pyyaml",
}
"""Distribution names of commonly imported modules, where the two differ."""


def choose_installer(pip: Sequence[str], uv: Sequence[str]) -> list[str]:
    """Return the pip command, or the uv command if pip is not installed, as in some environments created by uv."""
    return ["uv", *uv] if importlib.util.find_spec("pip") is None else [sys.executable, "-m", "pip", *pip]


def install_command(module: str) -> str:
    """Return the shell command that installs a module's package into Blixard's environment.

    ``NAME==VERSION`` replaces the installed version.
    """
    package = _PACKAGES_OF_MODULES.get(module, module)
    if _is_installed_by("pipx_metadata.json"):
        options = ["--force"] if "==" in package else []  # Otherwise, pipx keeps any installed version.
        return shlex.join(["pipx", "inject", *options, OWN_PACKAGES[0], package])
    if _is_installed_by(_UV_RECEIPT):
        return shlex.join(["uv", "tool", "install", *_uv_tool_args(package)])
    return shlex.join(choose_installer(["install", package], ["pip", "install", "--python", sys.executable, package]))


def _uv_tool_args(package: str) -> list[str]:
    """Return the `uv tool install` arguments that add a package. uv removes any package that is not listed again."""
    import tomllib

    with open(os.path.join(sys.prefix, _UV_RECEIPT), "rb") as file:
        own, *others = tomllib.load(file)["tool"]["requirements"]
    name = package.partition("==")[0]
    kept = [arg for each in others if each["name"] != name for arg in ("--with", _requirement_source(each))]
    return [*kept, "--with", package, *(["--editable"] if "editable" in own else []), _requirement_source(own)]


def _requirement_source(requirement: dict[str, str]) -> str:
    """Return the path or URL of a requirement in uv's receipt, or else its name and specifier, with its extras."""
    extras = f"[{','.join(requirement['extras'])}]" if "extras" in requirement else ""
    for kind in ("directory", "path", "editable"):
        if kind in requirement:
            return requirement[kind] + extras
    name = requirement["name"] + extras
    url = _format_git_url(requirement["git"]) if "git" in requirement else requirement.get("url")
    return f"{name} @ {url}" if url else name + requirement.get("specifier", "")


def _format_git_url(recorded: str) -> str:
    """Convert the receipt's ``URL?rev=main`` to the ``git+URL@main`` that uv's commands take."""
    from urllib.parse import parse_qsl

    repository, _, query = recorded.partition("#")[0].partition("?")
    options = dict(parse_qsl(query))
    revision = next((f"@{options[kind]}" for kind in ("rev", "tag", "branch") if kind in options), "")
    subdirectory = f"#subdirectory={options['subdirectory']}" if "subdirectory" in options else ""
    return f"git+{repository}{revision}{subdirectory}"


def uninstall_command() -> str:
    """Return the shell command that uninstalls Blixard."""
    if _is_installed_by("pipx_metadata.json"):
        return f"pipx uninstall {OWN_PACKAGES[0]}"
    if _is_installed_by(_UV_RECEIPT):
        return f"uv tool uninstall {OWN_PACKAGES[0]}"
    uv = ["pip", "uninstall", "--python", sys.executable, *OWN_PACKAGES]
    return shlex.join(choose_installer(["uninstall", *OWN_PACKAGES], uv))


def _is_installed_by(marker: str) -> bool:
    """Return whether the environment contains this marker file of pipx or `uv tool`."""
    return os.path.exists(os.path.join(sys.prefix, marker))
