"""The names, options, routes and fields of the previous release still exist."""

import pytest

from tests.integration.compat_rig import COMPAT, NEWEST, RELEASES, check


@pytest.mark.timeout(600)
def test_no_name_option_route_or_field_of_the_previous_release_is_gone() -> None:
    check("check_inventory.py", f"inventory-{NEWEST}.json")


def test_only_the_previous_release_has_an_inventory() -> None:
    assert [path.name for path in COMPAT.glob("inventory-*.json")] == [f"inventory-{NEWEST}.json"]


def test_every_recorded_release_is_listed() -> None:
    assert {path.stem.rpartition("-")[2] for path in COMPAT.glob("*.json")} == set(RELEASES)
