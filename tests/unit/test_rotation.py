"""CI runs every slow test file at least every third day, and some in every run."""

import json
import os
import subprocess
import sys
from collections import Counter

import pytest

from tests import rotation
from tests.longest_first import DURATIONS
from tests.rotation import ALWAYS, ROOT, THIRDS

FILES = [str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py")]


def select(path):
    return [third for third in THIRDS if rotation.is_selected(path, third)]


def test_a_file_is_in_one_third_unless_it_is_kept_or_changed(monkeypatch):
    changed = "tests/dashboard/test_browser.py"
    monkeypatch.setattr(rotation, "list_recent_changes", lambda _: {changed})
    kept = {changed, *(path for path in FILES if path.startswith(ALWAYS))}

    assert [path for path in ALWAYS if not (ROOT / path).exists()] == []
    assert {len(select(path)) for path in kept} == {3}
    assert {len(select(path)) for path in FILES if path not in kept} == {1}


def test_the_thirds_take_equally_long():
    totals = Counter()
    for session, durations in json.loads(DURATIONS.read_text()).items():
        for path, seconds in durations.items():
            if session not in {"check", "default"} and not rotation.is_always_run(path):
                totals[rotation.third_of(path)] += seconds
    assert max(totals.values()) < 1.02 * min(totals[third] for third in THIRDS)


@pytest.fixture
def repository(tmp_path):
    git = ["git", "-C", tmp_path, "-c", "user.name=Test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "-q"], check=True)
    for name in ("old", "recent", "newest"):
        (tmp_path / name).touch()
        subprocess.run([*git, "add", name], check=True)
        subprocess.run([*git, "commit", "-qm", name], check=True)
    return tmp_path


def test_only_recent_commits_count(repository, monkeypatch):
    monkeypatch.setattr(rotation, "RECENT_COMMITS", 2)
    assert rotation.list_recent_changes(repository) == {"recent", "newest"}


@pytest.mark.integration
def test_pytest_collects_only_the_third(repository):
    folder = "tests/unit/config"
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "--third=2", "--tier=all", folder]
    unchanged = os.environ | {"GIT_DIR": str(repository / ".git")}
    listed = subprocess.check_output(command, cwd=ROOT, env=unchanged, text=True)
    collected = {line.partition(":")[0] for line in listed.splitlines() if line.startswith(folder)}
    assert collected == {path for path in FILES if path.startswith(folder) and rotation.third_of(path) == 2} != set()
