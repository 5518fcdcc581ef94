"""The examples in the previous release's manual work with this version. The pages are read from Git's history."""

import subprocess

import pytest

from tests.support.environments import ROOT, output
from tests.support.manual_runner import load_settings_examples, run_examples
from tests.support.previous_release import COMMITS, VERSION

pytestmark = pytest.mark.release
COMMIT = COMMITS[VERSION]


def find_pages(languages):
    """Return the released pages that have a block in one of these languages, given as a regular expression."""
    found = output("git", "grep", "-lE", f"^```({languages})$", COMMIT, "--", "README.md", "docs/*.md")
    return [line.removeprefix(f"{COMMIT}:") for line in found.splitlines()]


def list_cases():
    try:
        pages = find_pages("console|python")
    except (OSError, subprocess.CalledProcessError):
        # Without the history, fail in a test. An error here would also stop the tiers that only collect this file.
        pages = ["README.md"]
    return [pytest.param(page, marks=pytest.mark.cluster if page == "docs/how-to/cluster.md" else ()) for page in pages]


def extract(page, directory):
    path = directory / page
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(output("git", "show", f"{COMMIT}:{page}"))
    return path


@pytest.mark.sandboxed
@pytest.mark.parametrize("page", list_cases())
def test_examples(page, tmp_path, port):
    run_examples(extract(page, tmp_path), tmp_path, port)


def test_settings_examples(tmp_path):
    pages = [extract(page, tmp_path) for page in find_pages("toml")]
    load_settings_examples(pages, tmp_path)


@pytest.mark.parametrize("version", COMMITS)
def test_pages_named_in_released_code_exist(version):
    named = output("git", "grep", "-hoE", r"docs/[a-z0-9/-]+\.md", COMMITS[version], "--", "src/*.py", "deploy")
    assert [page for page in named.splitlines() if not (ROOT / page).exists()] == []
