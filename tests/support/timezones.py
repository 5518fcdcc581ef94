"""A time zone that can disappear, as in an upgrade of the operating system."""

import contextlib
import zoneinfo
from importlib import resources


@contextlib.contextmanager
def installed_zone(directory):
    """Yield the name of a time zone that exists only during the block."""
    name = "Retired"
    (directory / name).write_bytes(resources.files("tzdata.zoneinfo").joinpath("UTC").read_bytes())
    original = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([directory, *original])
    try:
        yield name
    finally:
        zoneinfo.reset_tzpath(original)
        zoneinfo.ZoneInfo.clear_cache(only_keys=[name])
