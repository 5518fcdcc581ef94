"""The nodes of a cluster that an earlier release has stored still make a cluster, with all that was in it."""

from __future__ import annotations

import pytest

from tests.integration.compat_rig import COMPAT, NEWEST, check
from tests.release import cells


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "stored",
    cells(
        sorted(path.name.removesuffix(".tar.xz") for path in COMPAT.glob("cluster-*.tar.xz")), ci=[f"cluster-{NEWEST}"]
    ),
)
def test_stored_nodes_of_a_release_go_on_as_a_cluster(stored: str) -> None:
    check("check_data.py", f"{stored}.tar.xz", f"{stored}.json")
