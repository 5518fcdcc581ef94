"""The names, options, routes and fields of earlier releases still exist."""

from pathlib import Path

import pytest

from tests.integration.compat_rig import COMPAT, RELEASES, check


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where the first check of an inventory keeps what the commands have answered, for the others."""
    return tmp_path_factory.mktemp("inventory") / "answers.json"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", RELEASES)
def test_no_name_option_route_or_field_of_a_release_is_gone(release: str, answers: Path) -> None:
    check("check_inventory.py", f"inventory-{release}.json", "--kept", str(answers))


def test_every_recorded_release_is_listed() -> None:
    assert {path.stem.rpartition("-")[2] for path in COMPAT.glob("*.json")} == set(RELEASES)
