"""The indexes of a build: their order, their passwords, and which may have private addresses."""

import socket

import pytest

from blixard.domain.image import Image
from blixard.domain.values.dependency_files import DependencyFiles, PackageIndex
from blixard.errors import ImageBuildFailed
from blixard.execution.backends.network.package_index import read_pip_config
from blixard.execution.images.index import find_index
from blixard.execution.images.worker_indexes import describe_worker_indexes

OWN = "http://index.example:8080/simple/"


@pytest.mark.parametrize(
    ("named", "is_allowed"),
    [(None, True), (OWN.rstrip("/"), True), ("http://other.example:8080/simple", False), (f"{OWN}other", False)],
)
def test_only_the_workers_own_index_may_have_a_private_address(monkeypatch, named, is_allowed):
    monkeypatch.setattr(socket, "gethostbyname_ex", lambda name: (name, [], ["10.0.0.5"]))
    assert ("10.0.0.5:8080" in find_index(Image(index=named), OWN, {}).hosts) is is_allowed


@pytest.fixture(autouse=True)
def unconfigured(monkeypatch):
    monkeypatch.setattr(socket, "gethostbyname_ex", lambda name: (name, [], []))
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    for name in ("UV_DEFAULT_INDEX", "UV_INDEX_URL"):
        monkeypatch.delenv(name, raising=False)
    yield
    read_pip_config.cache_clear()


def test_pypi_is_searched_last(monkeypatch):
    pypi = f"{read_pip_config().pypi}simple"
    monkeypatch.setenv("PIP_INDEX_URL", OWN)
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", pypi)
    monkeypatch.setenv("UV_INDEX", "corp=http://corp.example")
    monkeypatch.setenv("UV_INDEX_CORP_PASSWORD", "hunter2")
    index = find_index(Image(), "", {})
    assert index.urls == ["http://corp.example", OWN.rstrip("/"), pypi]
    assert "hunter2" in index.logins.values()
    assert "hunter2" not in f"{index.settings} {describe_worker_indexes()}"


def test_files_grant_no_access():
    files = DependencyFiles(indexes=[PackageIndex(OWN), PackageIndex("http://b.example")])
    assert find_index(Image(index="http://a.example"), OWN, {}, files).hosts == ("a.example:80",)
    with pytest.raises(ImageBuildFailed, match="unclear"):
        find_index(Image(), OWN, {"INDEX_PASSWORD": "hunter2"}, files)
