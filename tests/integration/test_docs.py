"""Every example in README.md and docs/ is run, page by page, each in a fresh directory with a fresh store.

- ```` ```python NAME ```` (or any language) writes the file NAME; ```` ```python ```` alone is run.
- ```` ```console ````: lines after ``$ `` are commands, the others the output expected of the command above
  (standard output; ``...`` stands for anything). No lines: any output. ``# exit code N`` at the end of a command
  says what it ends with. A last ``&`` leaves it running;
  it is ready when it has printed something.
- Generated ids, timestamps, durations and worker names (write ``myhost-1234``) match any other value of their kind,
  and table columns may be aligned with spaces, so a page can show real output.
- ```` ```text ```` and ```` ```toml ```` are only read.
"""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import get_type_hints

import pytest

import blixard
from blixard.core.services.alerts import BLOCKING_CODES
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import Encoding
from blixard.domain.rules import limits
from blixard.domain.state_machine import JobState
from blixard.protocol.troubles import FAILURES
from blixard.sdk.options import OptionArguments
from tests.support.manual import blocks, matches
from tests.support.manual_runner import load_settings_examples, run_examples

pytestmark = pytest.mark.default

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
TIER_OF_PAGE = {
    ROOT / "README.md": (),
    ROOT / "docs/tutorial.md": pytest.mark.integration,
    ROOT / "docs/how-to/cluster.md": (pytest.mark.cluster, pytest.mark.release),
}
LINK = re.compile(r"\]\((?P<target>[^)#:\s]+)(?:#[^)]*)?\)")
PAGE_IN_TEXT = re.compile(r"\b(?P<page>docs/[\w/-]+\.md)(?:#(?P<section>[\w-]+))?")
SECTION_IN_TEXT = re.compile(r'(?:"(?P<section>[^"\n]+)" )?in the (?P<page>[\w-]+) guide')
LANGUAGES = {"console", "json", "python", "text", "toml", "typescript", ""}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=TIER_OF_PAGE.get(page, (pytest.mark.integration, pytest.mark.release)))
        for page in PAGES
    ],
    ids=lambda page: str(page.relative_to(ROOT)),
)
@pytest.mark.sandboxed
def test_the_examples_of_a_page_do_what_it_says(page: Path, tmp_path: Path, port: int) -> None:
    run_examples(page, tmp_path, port)


@pytest.mark.parametrize(
    ("expected", "output", "same"),
    [
        ("job_01maqj98pw3h8cdcrq97k6q8v1  done  1s  36.6 ms", "job_01maqj97kf2jah9x493kmn2912\tdone\t0s\t1.2 s", True),
        ("map_be42d9d74cb1d75da155c9bb_1.00000000", "map_0123456789abcdef01234567_1.00000000", True),
        ("due 2026-01-05 09:00:00, in 1 h", "due 2027-12-25 22:39:03, in 59 min 59 s", True),
        ('{"at":"2026-01-05T09:00:00Z","duration":0.5}', '{"at":"2027-01-05T09:00:01.526735Z","duration":1.25}', True),
        ("on myhost-1234", f"on {socket.gethostname()}-7", True),
        ("job_01maqj98pw3h8cdcrq97k6q8v1", "box_01maqj98pw3h8cdcrq97k6q8v1", False),
        ("completed in 1s", "failed in 1s", False),
        ("3 succeeded", "4 succeeded", False),
    ],
)
def test_only_values_that_differ_between_runs_are_masked(expected: str, output: str, same: bool) -> None:
    assert matches(expected, output) is same


def test_every_kind_of_block_is_known() -> None:
    """A misspelt language would be an example that nobody runs."""
    assert {language for page in PAGES for language, _, _ in blocks(page)} <= LANGUAGES


def test_every_toml_example_loads(tmp_path: Path) -> None:
    load_settings_examples(PAGES, tmp_path)


@pytest.mark.integration
def test_systemd_understands_every_unit(tmp_path: Path) -> None:
    bodies = [body for page in PAGES for _, _, body in blocks(page) if "[Service]" in body]
    whole = [body for body in bodies if "[Unit]" in body]
    server = next(body for body in whole if "blixard serve" in body)
    units = [*whole, *(_change(server, body) for body in bodies if body not in whole)]
    assert len(units) > len(whole) >= 3, "expected the server's, worker's and user's units, and changes to them"
    for number, unit in enumerate(units):
        path = tmp_path / f"unit-{number}.service"
        path.write_text(re.sub(r"^ExecStart=\S+", "ExecStart=/bin/true", unit, flags=re.MULTILINE))
        checked = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True, check=False)
        assert (checked.returncode, checked.stderr) == (0, "")


def _change(unit: str, lines: str) -> str:
    """Return a unit with some lines changed, as a page says it."""
    names = {line.partition("=")[0] for line in lines.splitlines() if "=" in line}
    return "\n".join(line for line in unit.splitlines() if line.partition("=")[0] not in names) + "\n" + lines


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_of_a_page_leads_somewhere(page: Path) -> None:
    targets = [match["target"] for match in LINK.finditer(page.read_text())]
    assert [target for target in targets if not (page.parent / target).exists()] == []


def to_anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


@pytest.mark.parametrize(("pattern", "path"), [(PAGE_IN_TEXT, "{}"), (SECTION_IN_TEXT, "docs/how-to/{}.md")])
def test_every_page_that_the_product_names_exists(pattern: re.Pattern[str], path: str) -> None:
    """`make site` checks the links between pages, but not those in hints and comments."""
    files = [*ROOT.glob("src/**/*.py"), *ROOT.glob("src/**/*.html"), *filter(Path.is_file, ROOT.glob("deploy/**/*"))]
    named = [(file, match) for file in files for match in pattern.finditer(file.read_text(errors="replace"))]
    assert named
    for file, match in named:
        page = ROOT / path.format(match["page"])
        assert page.is_file(), f"{file}: {match[0]}"
        anchors = map(to_anchor, re.findall(r"^#+ (.+)", page.read_text(), re.MULTILINE))
        assert not match["section"] or to_anchor(match["section"]) in anchors, f"{file}: {match[0]}"


def test_every_limit_is_documented_with_its_value() -> None:
    page = (ROOT / "docs/reference/limits.md").read_text()
    units = {"": 1, "byte": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
    units |= {"minute": 60, "hour": 3600, "day": 86400}
    documented = {
        name: int(number.replace(",", "")) * units[unit.removesuffix("s")] / (2**20 if name.endswith("_MB") else 1)
        for number, unit, name in re.findall(r"\| ([\d,]+) ?(\w*) \| `(\w+)` \|", page)
    }
    assert documented == {
        name: value for name, value in vars(limits).items() if name.startswith(("MAX_", "MIN_", "DEFAULT_"))
    }


def test_every_state_and_outcome_is_explained() -> None:
    page = (ROOT / "docs/concepts/states.md").read_text()
    assert [name for name in (*JobState, *OutcomeKind) if f"`{name}`" not in page] == []


def test_every_alert_is_explained() -> None:
    page = (ROOT / "docs/reference/alerts.md").read_text()
    assert [code for code in (*FAILURES, *BLOCKING_CODES) if f"`{code}`" not in page] == []


def test_every_check_of_a_promise_exists() -> None:
    text = "".join((ROOT / page).read_text() for page in ("PROMISES.md", "tests/PROMISES.md"))
    named = re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", text)
    assert named
    for path, function in named:
        assert (ROOT / path).is_file(), path
        assert not function or f"def {function}(" in (ROOT / path).read_text(), f"{path}::{function}"


def test_the_generated_reference_is_up_to_date() -> None:
    subprocess.run([sys.executable, ROOT / "scripts/reference", "--check"], check=True)


def test_the_python_reference_names_everything() -> None:
    page = (ROOT / "docs/reference/sdk.md").read_text()
    members = [name for cls in (blixard.App, blixard.JobFunction, blixard.JobHandle) for name in vars(cls)]
    wanted = {*blixard.__all__, *get_type_hints(OptionArguments), *members, *Encoding}
    # Of the app, for its functions; of a function and a handle, for what waits for several.
    internal = {"using", "template", "note_end", "result_type"}
    assert [name for name in sorted(wanted - internal) if name[0] != "_" and not re.search(rf"\b{name}\b", page)] == []


def test_every_option_of_the_python_reference_has_its_default() -> None:
    page = (ROOT / "docs/reference/sdk.md").read_text()
    rows = set(re.findall(r"^\| `(\w+)` \| [^|]+ \| [^|]+ \| ", page, re.MULTILINE))
    assert rows == set(get_type_hints(OptionArguments))
