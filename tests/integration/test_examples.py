"""Every program in examples/ prints what its first lines say it does, twice: the second time on what the first has
left.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.release import cells
from tests.support.examples import SCRIPTS, check_script

IN_CI = [path for path in SCRIPTS if path.stem in {"etl", "grants", "squares"}]


def test_there_are_examples() -> None:
    assert len(SCRIPTS) >= 4


@pytest.mark.parametrize("example", cells(SCRIPTS, ci=IN_CI), ids=lambda path: path.name)
def test_an_example_prints_what_it_says(example: Path, tmp_path: Path) -> None:
    check_script(example, tmp_path)
