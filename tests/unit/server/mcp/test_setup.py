"""Instructions and paths follow the user's options."""

import pytest

from blixard import CommandPayload, JobSpec
from blixard.domain.grants import Grants
from blixard.errors import Forbidden, InvalidRequest
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.sharing import resolve_shared_path
from tests.unit.server.mcp.local_sandbox import put


def make_limits(grants=None, **options):
    spec = JobSpec(name="agent", payload=CommandPayload(argv=("true",)), grants=grants or Grants())
    return AgentLimits(spec=spec, **options)


def test_instructions_describe_the_setup(tmp_path):
    grants = Grants(write=("/srv/app",), read=("/srv/data",), places={"/srv/data": "/data"}, hosts=("pip",))
    text = make_limits(grants, shared=(tmp_path,), is_served=False).build_instructions()
    for expected in ("/srv/app (writable", " /data (read-only)", str(tmp_path), "`pip install` works", "starts over"):
        assert expected in text
    assert "cannot see" not in text
    assert "allow_host=pip" in make_limits(shared=None).build_instructions()


def test_a_relative_path_is_found_in_a_shared_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    put(tmp_path / "one/a", "")
    put(tmp_path / "two/b", "")
    limits = make_limits(shared=(tmp_path / "one", tmp_path / "two"))
    assert resolve_shared_path("b", limits) == tmp_path / "two/b"
    assert resolve_shared_path("new", make_limits(shared=(tmp_path / "one",))) == tmp_path / "one/new"
    with pytest.raises(InvalidRequest, match="could be"):
        resolve_shared_path("new", limits)
    with pytest.raises(Forbidden):
        resolve_shared_path("../secret", limits)
