"""The pictures in the docs show the dashboard as it is."""

from __future__ import annotations

from difflib import SequenceMatcher
from pathlib import Path

import pytest
from playwright.sync_api import Browser

from tests.dashboard.pictures import FOLDER, make
from tests.dashboard.site import Site

MOST_BYTES = 150_000
LEAST_ALIKE = 0.9


@pytest.mark.release
def test_pictures_show_what_pages_show(browser: Browser, site: Site, tmp_path: Path) -> None:
    make(browser, site, tmp_path)
    for now in tmp_path.glob("*.txt"):
        then = FOLDER / now.name
        alike = SequenceMatcher(None, then.read_text().splitlines(), now.read_text().splitlines()).ratio()
        assert alike >= LEAST_ALIKE, f"{now.stem} has changed: run `python -m tests.dashboard.pictures`"
        assert then.with_suffix(".png").stat().st_size < MOST_BYTES
