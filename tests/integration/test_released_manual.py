"""The examples in the previous release's manual work with this version. The pages are read from Git's history."""

import dataclasses
import re
import subprocess

import pytest

from tests.support.environments import ROOT, output
from tests.support.manual_runner import load_settings_examples, run_examples
from tests.support.previous_release import COMMITS, VERSION

COMMIT = COMMITS[VERSION]


@dataclasses.dataclass(frozen=True)
class Break:
    """An example that this version breaks on purpose.

    ``note`` quotes its upgrade note, and the note's upgrade step replaces ``old`` with ``new`` throughout the page.
    """

    page: str
    note: str
    old: str
    new: str


BREAKS: list[Break] = []
"""Empty this list when a release becomes the previous one."""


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
    marks = {"docs/how-to/cluster.md": (pytest.mark.cluster, pytest.mark.release)}
    return [pytest.param(page, marks=marks.get(page, ())) for page in pages]


def extract(page, directory):
    path = directory / page
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(output("git", "show", f"{COMMIT}:{page}"))
    return path


def run_upgraded(text, breaks, directory, port):
    """Run a page's examples after these upgrade steps, in an empty directory."""
    for each in breaks:
        assert each.old in text, f"the page lacks {each.old!r}"
        text = text.replace(each.old, each.new)
    (directory / "page.md").write_text(text)
    run_examples(directory / "page.md", directory, port)


def check_page(text, breaks, tmp_path_factory, port):
    """Check that a page's examples pass after all of its upgrade steps, and fail without any one of them."""
    run_upgraded(text, breaks, tmp_path_factory.mktemp("upgraded"), port)
    for omitted in breaks:
        others = [each for each in breaks if each is not omitted]
        try:
            run_upgraded(text, others, tmp_path_factory.mktemp("broken"), port)
        except AssertionError:
            continue
        pytest.fail(f"the examples pass without the upgrade step for {omitted.old!r}")


def find_missing_notes(breaks, changelog):
    """Return the notes that the changelog's newest section lacks. Line breaks do not matter."""
    newest = " ".join(re.split(r"^## ", changelog, flags=re.MULTILINE)[1].split())
    return [each.note for each in breaks if not each.note.strip() or " ".join(each.note.split()) not in newest]


@pytest.mark.timeout(600)
@pytest.mark.sandboxed
@pytest.mark.parametrize("page", list_cases())
def test_examples(page, tmp_path_factory, port):
    breaks = [each for each in BREAKS if each.page == page]
    check_page(output("git", "show", f"{COMMIT}:{page}"), breaks, tmp_path_factory, port)


def test_every_break_has_a_page_and_an_upgrade_note():
    assert {each.page for each in BREAKS} <= set(find_pages("console|python"))
    assert find_missing_notes(BREAKS, (ROOT / "CHANGELOG.md").read_text()) == []


SAMPLE = "```console\n$ echo new\nold\n```\n"
NEEDED = Break("sample.md", "`echo` prints its argument.", "old", "new")


def test_a_broken_example_passes_with_its_upgrade_step(tmp_path_factory, port):
    check_page(SAMPLE, [NEEDED], tmp_path_factory, port)


@pytest.mark.parametrize(
    ("breaks", "message"),
    [
        ([], "expected:"),
        ([dataclasses.replace(NEEDED, new="wrong")], "expected:"),
        ([dataclasses.replace(NEEDED, old="absent")], "the page lacks"),
        ([NEEDED, dataclasses.replace(NEEDED, old="echo", new="printf")], "pass without the upgrade step for 'echo'"),
    ],
    ids=["unlisted", "insufficient", "absent", "needless"],
)
def test_a_wrong_list_of_breaks_fails(breaks, message, tmp_path_factory, port):
    with pytest.raises((AssertionError, pytest.fail.Exception), match=message):
        check_page(SAMPLE, breaks, tmp_path_factory, port)


def test_a_note_counts_only_in_the_newest_section():
    note = "### Upgrade notes\n\n- `echo` prints\n  its argument.\n"
    assert find_missing_notes([NEEDED], f"# Changelog\n\n## 2.0\n\n{note}\n## 1.0\n") == []
    assert find_missing_notes([NEEDED], f"# Changelog\n\n## 2.0\n\n## 1.0\n\n{note}") == [NEEDED.note]


def test_settings_examples(tmp_path):
    pages = [extract(page, tmp_path) for page in find_pages("toml")]
    load_settings_examples(pages, tmp_path)


def test_pages_named_in_released_code_exist():
    named = output("git", "grep", "-hoE", r"docs/[a-z0-9/-]+\.md", COMMIT, "--", "src/*.py", "deploy")
    assert [page for page in named.splitlines() if not (ROOT / page).exists()] == []
