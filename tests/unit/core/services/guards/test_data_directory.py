"""The guards for a data directory's permissions and links."""

import os
from unittest import mock

import pytest

from blixard.core.services.guards.access import check_access
from blixard.core.services.guards.alerts import GuardAlerts
from blixard.core.services.guards.linked import MARKER, LinkedDirectories
from blixard.errors import Conflict, StoreUnavailable


def deny(monkeypatch, denied, permission):
    """Withhold a permission even from root."""
    monkeypatch.setattr(os, "access", lambda path, mode, **_: not (path == denied and mode & permission))


@pytest.mark.parametrize(("is_own", "command"), [(True, "chmod"), (False, "chown")])
@pytest.mark.parametrize(
    ("name", "permission", "action"),
    [("", os.W_OK, "written"), ("blobs", os.X_OK, "written"), ("tls", os.R_OK, "read")],
)
def test_missing_access_names_its_remedy(tmp_path, monkeypatch, is_own, command, name, permission, action):
    (tmp_path / name).mkdir(exist_ok=True)
    check_access(tmp_path, has_own_key=True)
    with monkeypatch.context() as patch:
        deny(patch, tmp_path / name, permission)
        patch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + (not is_own))
        with pytest.raises(StoreUnavailable, match=f"cannot be {action}") as raised:
            check_access(tmp_path, has_own_key=True)
    assert f"`{command} " in raised.value.hint
    assert ("DATA_DIR" in raised.value.hint) == (not name)


def link_store(data_dir, blobs):
    blobs.mkdir(parents=True, exist_ok=True)
    (data_dir / "logs").mkdir(parents=True)
    (data_dir / "blobs").symlink_to(blobs)
    cluster = mock.Mock(get_store_id=lambda: data_dir.name, find_store_id=lambda: data_dir.name)
    alerts = GuardAlerts()
    return LinkedDirectories(data_dir, cluster, alerts), alerts


def test_the_first_store_to_delete_claims_a_linked_directory(tmp_path):
    first, _ = link_store(tmp_path / "first", tmp_path / "shared")
    second, alerts = link_store(tmp_path / "second", tmp_path / "shared")
    assert first.may_delete("blobs")
    assert not second.may_delete("blobs")
    assert second.may_delete("logs")
    assert not (tmp_path / "second/logs" / MARKER).exists()
    assert alerts.list_active()
    assert second.take_over()
    assert not alerts.list_active()
    assert not first.may_delete("blobs")


def test_a_link_into_another_store_is_never_claimed(tmp_path):
    copy, _ = link_store(tmp_path / "copy", tmp_path / "original/blobs")
    (tmp_path / "original/blixard.db").touch()
    assert not copy.may_delete("blobs")
    with pytest.raises(Conflict):
        copy.take_over()
    assert not (tmp_path / "original/blobs" / MARKER).exists()
