"""A pytest plugin that runs the tests that ``/results/plan`` lists, in that order, and records their outcomes."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

MAX_MEMORY = 4 << 30


def pytest_configure() -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY, MAX_MEMORY))  # A mutant may allocate in an endless loop.


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if plan := Path("/results/plan").read_text().splitlines():
        by_id = {item.nodeid: item for item in items}
        items[:] = [by_id[test] for test in plan if test in by_id]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    with Path("/results/phases").open("a") as file:
        print(report.outcome, report.duration, report.nodeid, file=file)
