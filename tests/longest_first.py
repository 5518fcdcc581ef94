"""A pytest plugin that starts the slowest files first, so that no process is left alone with one at the end.

pytest-xdist would sort by the number of tests, and the slowest files have few. After ``THIRD=all .ci/run``,
``python -m tests.longest_first`` regenerates ``durations.json`` from the reports in ``build/test-results``.
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.tier_selection import selected_tiers

DURATIONS = Path(__file__).with_name("durations.json")
REPORTS = Path(__file__).parents[1] / "build/test-results/ci"
MIN_SECONDS = 5


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):
        seconds: Counter[str] = Counter()
        for session, durations in json.loads(DURATIONS.read_text()).items():
            if set(session.split("+")) & set(selected_tiers(config)):
                seconds.update(durations)
        items.sort(key=lambda item: -seconds[item.nodeid.partition("::")[0]])


def read_durations(report: Path) -> Counter[str]:
    """Return the seconds that each test file took, according to a JUnit report."""
    seconds: Counter[str] = Counter()
    for case in ET.parse(report).iter("testcase"):
        if module := re.match(r".*\.test_\w+", case.attrib["classname"]):
            seconds[module[0].replace(".", "/") + ".py"] += float(case.attrib["time"])
    return seconds


def main() -> None:
    slow = {}
    for report in sorted(REPORTS.glob("*.xml")):
        durations = read_durations(report).most_common()
        slow[report.stem] = {path: round(seconds) for path, seconds in durations if seconds >= MIN_SECONDS}
    if not slow:
        sys.exit(f"There are no reports in {REPORTS}. Run `THIRD=all .ci/run` first.")
    DURATIONS.write_text(json.dumps(slow, indent=2) + "\n")


if __name__ == "__main__":
    main()
