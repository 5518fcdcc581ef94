"""The rules for Windows, checked on Linux."""

import ntpath
from pathlib import Path, PureWindowsPath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard import platforms
from blixard.client.downloads import artifact_path
from blixard.domain.artifact import Artifact
from blixard.errors import InvalidRequest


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
