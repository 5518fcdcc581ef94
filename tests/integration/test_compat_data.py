"""The data directories of earlier releases open intact. `tests/cluster/test_compat.py` opens their clusters."""

import pytest

from tests.integration.compat_rig import RELEASES, check_archive
from tests.release import cells


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", cells(RELEASES, ci=[RELEASES[0], *RELEASES[-2:]]))
def test_data_directory_opens(release: str) -> None:
    check_archive(f"data-{release}", f"data-{release}.json")
