"""The startup check on the installed uvicorn. ``integration/test_altered_uvicorn.py`` has the failures."""

import inspect

import pytest
import uvloop

from blixard.errors import ConfigError
from blixard.server.api.http import uvicorn_check
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.connection import HttpConnection
from blixard.server.api.http.listeners import HttpListener
from blixard.server.api.http.uvicorn_check import CONNECTION_METHODS, LISTENER_METHODS, UvicornProbe, check_uvicorn
from blixard.server.api.http.uvicorn_version import TESTED_VERSION, is_tested
from tests.support.certificates import make_certificate


@pytest.mark.parametrize(("cls", "observed"), [(HttpConnection, CONNECTION_METHODS), (HttpListener, LISTENER_METHODS)])
def test_every_override_is_observed(cls, observed):
    methods = {name for name, value in vars(cls).items() if inspect.isfunction(value) and not name.startswith("__")}
    assert methods & set(dir(cls.__base__)) == set(observed)


@pytest.mark.parametrize("has_tls", [False, True])
def test_every_override_is_used(tmp_path, has_tls):
    async def probe():
        return await UvicornProbe(Certificate(*files) if has_tls else None).find_unused_overrides()

    files = (tmp_path / "certificate", tmp_path / "key")
    make_certificate(*files)
    assert uvloop.run(probe()) == []


@pytest.mark.parametrize("version", ["0.9.0", "0.29.0", TESTED_VERSION])
async def test_tested_versions_are_not_probed(monkeypatch, version):
    monkeypatch.setattr(uvicorn_check, "INSTALLED_VERSION", version)
    monkeypatch.delattr(uvicorn_check, "UvicornProbe")
    await check_uvicorn(["127.0.0.1"], None)


@pytest.mark.parametrize("version", [f"{TESTED_VERSION}.post1", "1.1000.0", "99.0rc1", "unknown"])
def test_untested_versions(version):
    assert not is_tested(version)


async def test_silent_listener_times_out(monkeypatch):
    monkeypatch.setattr(uvicorn_check, "INSTALLED_VERSION", "99.0")
    monkeypatch.setattr(uvicorn_check, "PROBE_SECONDS", 0.3)
    monkeypatch.setattr(HttpConnection, "data_received", lambda *_: None)
    with pytest.raises(ConfigError, match="did not finish"):
        await check_uvicorn(["127.0.0.1"], None)
