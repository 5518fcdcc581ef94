"""The command that installs a package beside Blixard."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from blixard.system.installation import install_command

RECEIPT = """[tool]
requirements = [
    { name = "blixard", %s },
    { name = "pandas" },
    { name = "numpy", specifier = ">=2" },
]
"""


@pytest.mark.parametrize(
    ("source", "own"),
    [
        ('directory = "/my checkout"', "'/my checkout'"),
        ('path = "/b/blixard-1-py3-none-any.whl"', "/b/blixard-1-py3-none-any.whl"),
        ('editable = "/b"', "--editable /b"),
        ('specifier = "==1.0"', "blixard==1.0"),
        ('git = "file:///b"', "'blixard @ git+file:///b'"),
        ('git = "file:///b?subdirectory=c&rev=fix%2F1"', "'blixard @ git+file:///b@fix/1#subdirectory=c'"),
        ('extras = ["celery", "django"], directory = "/b"', "'/b[celery,django]'"),
    ],
)
def test_uv_tool_is_told_again_what_it_has_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, own: str
) -> None:
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / "uv-receipt.toml").write_text(RECEIPT % source)
    assert install_command("yaml") == f"uv tool install --with pandas --with 'numpy>=2' --with pyyaml {own}"


@pytest.mark.parametrize(
    ("marker", "command"),
    [
        ("pipx_metadata.json", "pipx inject --force blixard numpy==1.0"),
        ("uv-receipt.toml", "uv tool install --with pandas --with numpy==1.0 /b"),
    ],
)
def test_pin_replaces_the_installed_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, marker: str, command: str
) -> None:
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / marker).write_text(RECEIPT % 'directory = "/b"')
    assert install_command("numpy==1.0") == command
