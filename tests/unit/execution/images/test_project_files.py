"""A worker does not trust the dependency files that a client sends."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.values.dependency_files import MAX_DEPENDENCY_FILES, DependencyFiles
from blixard.errors import ImageBuildFailed
from blixard.execution.images.project_files import format_toml, write_dependency_files

VALUES = st.recursive(
    st.text() | st.booleans() | st.integers(),
    lambda each: st.lists(each) | st.dictionaries(st.text(), each),
    max_leaves=5,
)


@given(st.dictionaries(st.text(), VALUES, max_size=3))
def test_toml_round_trip(table):
    assert tomllib.loads(format_toml(table)) == table


@pytest.mark.parametrize(
    "fields",
    [
        *({"contents": {name: b""}} for name in ("../a", "a/../../b", "a/uv.toml", "pyproject.toml", "a\0")),
        {"contents": dict.fromkeys(map(str, range(MAX_DEPENDENCY_FILES + 1)), b"")},
        {"directory": ".."},
        {"stubs": ["a"], "contents": {"a/setup.py": b""}},
        {"project": "a.py", "contents": {"a.py": b""}},
        {"tables": {"pyproject.toml": {"tool": 1}}},
    ],
)
def test_invalid_files_are_refused(tmp_path, fields):
    with pytest.raises(ImageBuildFailed):
        write_dependency_files(DependencyFiles(**fields), tmp_path / "root")


def test_only_settings_that_select_packages_are_kept(tmp_path):
    settings = {"resolution": "lowest", "no-cache": True, "http-proxy": "a", "pip": {"target": "b"}}
    assert write_dependency_files(DependencyFiles(tables={"uv.toml": settings}), tmp_path) == {"http-proxy"}
    assert tomllib.loads((tmp_path / "uv.toml").read_text()) == {"resolution": "lowest", "pip": {}}
