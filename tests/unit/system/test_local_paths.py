"""Remote locations where a local path is expected."""

from pathlib import Path

import pytest

from blixard.client.grants import make_absolute
from blixard.client.opening import open_client
from blixard.errors import ConfigError, InvalidRequest
from blixard.system.local_paths import check_not_on_host, parse_local_path


@pytest.mark.parametrize(
    "value",
    [
        "s3://a/b",
        "GS://a",
        "s3:a/b",
        "file:///a",
        Path("s3://a/b"),
        "nas:/a",
        "10.0.0.1:/a",
        "me@nas:a",
        "me@10.0.0.1:/a",
    ],
)
def test_remote_locations_are_refused(value):
    with pytest.raises(InvalidRequest, match="local path"):
        parse_local_path(value)


@pytest.mark.parametrize("value", ["./s3:/a", "/srv/s3://a", "C:/a", "C://a", "backup-12:30", "db@12:30", "-", "~/a"])
def test_local_paths_are_accepted(value):
    assert parse_local_path(value) == Path(value)


def test_settings_and_grants_refuse_urls():
    with pytest.raises(ConfigError, match="local path"):
        open_client(data_dir=Path("s3://a/b"))
    with pytest.raises(InvalidRequest, match="local path"):
        make_absolute("s3://a/b")


def test_a_host_is_told_from_a_time():
    for value in ("backup-12:30", "2027-01-01T02:00:00", "a/nas:b", "/nas:b"):
        check_not_on_host(Path(value))
    for value in ("nas:backups", "nas:", "nas:2027", "10.0.0.1:a/b", "me@10.0.0.1:a"):
        with pytest.raises(InvalidRequest, match="local path"):
            check_not_on_host(Path(value))
