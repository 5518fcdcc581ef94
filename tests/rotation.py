"""A pytest plugin that leaves out two thirds of the slow tiers: ``pytest --tier vm --third 2``.

CI runs another third each day. Every third includes the files in ``ALWAYS``, and those that recent commits changed.
"""

from __future__ import annotations

import functools
import json
import subprocess
import zlib
from collections import Counter
from pathlib import Path

import pytest

from tests.longest_first import DURATIONS
from tests.tiers import DEFAULT, is_within

ROOT = Path(__file__).parents[1]
THIRDS = (1, 2, 3)
RECENT_COMMITS = 50
ESCAPES = ("tests/integration/test_sandbox_escape.py", "tests/integration/test_hostile_jobs.py")
STORED_DATA = (
    "tests/integration/test_compat_data.py",
    "tests/integration/test_compat_recovery.py",
    "tests/cluster/test_compat.py",
)
ONE_PATH = ("tests/cluster/test_serve.py", "tests/vm/test_job_api.py")
ALWAYS = (*ESCAPES, *STORED_DATA, "tests/faults", *ONE_PATH)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--third", type=int, choices=THIRDS, help="run only this third of the files that rotate in CI")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    third = config.getoption("third")
    if third is None or not collection_path.match("test_*.py"):
        return None
    return None if is_selected(str(collection_path.relative_to(ROOT)), third) else True


def is_selected(path: str, third: int) -> bool:
    return is_always_run(path) or path in list_recent_changes(ROOT) or third_of(path) == third


def is_always_run(path: str) -> bool:
    return any(is_within(path, each) for each in ALWAYS)


@functools.cache
def list_recent_changes(repository: Path) -> frozenset[str]:
    command = ["git", "log", f"--max-count={RECENT_COMMITS}", "--name-only", "--format="]
    return frozenset(subprocess.check_output(command, cwd=repository, text=True).splitlines())


def third_of(path: str) -> int:
    """Return a file's third. A file without a recorded duration is quick or new, so its name decides."""
    return divide_slow_files().get(path) or THIRDS[zlib.crc32(path.encode()) % len(THIRDS)]


@functools.cache
def divide_slow_files() -> dict[str, int]:
    """Return the third of each slow file that rotates, so that the thirds take equally long."""
    seconds: Counter[str] = Counter()
    for session, durations in json.loads(DURATIONS.read_text()).items():
        if session not in {"check", DEFAULT}:
            seconds.update({path: duration for path, duration in durations.items() if not is_always_run(path)})
    totals, assigned = dict.fromkeys(THIRDS, 0), {}
    for path, duration in seconds.most_common():
        assigned[path] = shortest = min(totals, key=totals.__getitem__)
        totals[shortest] += duration
    return assigned
