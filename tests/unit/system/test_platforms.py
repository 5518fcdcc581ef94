"""The rules for Windows, checked on Linux."""

import ntpath
import subprocess
import sys
from pathlib import Path, PureWindowsPath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.client.downloads import artifact_path
from blixard.domain.artifact import Artifact
from blixard.errors import InvalidRequest
from blixard.system import platforms


def download_path(name, *, is_windows=True):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(platforms, "IS_WINDOWS", is_windows)
        directory = PureWindowsPath("C:/saved") if is_windows else Path("/saved")
        return artifact_path(directory, Artifact(name=name, size=0, digest="0" * 64))


@pytest.mark.parametrize("name", ["..\\x", "\\x", "D:x", "a/C:/x", "a:stream", "nul", "a/Con .txt", "COM¹", ".. /x"])
def test_special_names_are_refused_only_on_windows(name):
    with pytest.raises(InvalidRequest, match="not a safe file name"):
        download_path(name)
    assert download_path(name, is_windows=False) == Path("/saved", name)


def test_ordinary_names():
    assert str(download_path("console/.null a.txt")) == r"C:\saved\console\.null a.txt"


@given(st.lists(st.sampled_from(["..", ".", "/", "\\", "D:", " ", "a", "b"]), max_size=6).map("".join))
def test_no_name_escapes(name):
    try:
        path = download_path(name)
    except InvalidRequest:
        return
    assert ntpath.normpath(path).startswith("C:\\saved\\")


IMPORT_AS_ON_WINDOWS = """
import importlib, pkgutil, sys

def import_run_modules():
    package = importlib.import_module("blixard.cli.run")
    for module in pkgutil.iter_modules(package.__path__, "blixard.cli.run."):
        importlib.import_module(module.name)

import_run_modules()  # The libraries must see the real platform.
for name in [name for name in sys.modules if name.startswith("blixard")]:
    del sys.modules[name]
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
sys.modules.update(dict.fromkeys(["_winapi", "msvcrt"], object()))
sys.platform = "win32"
import_run_modules()
"""


def test_run_needs_no_unix_module():
    result = subprocess.run([sys.executable, "-c", IMPORT_AS_ON_WINDOWS], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
