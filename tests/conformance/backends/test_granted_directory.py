"""A directory that was granted by a relative path: a program does there what it does without Blixard."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
from tests.seeds import seeded

from .harness import Capability, Rig, left

pytestmark = [pytest.mark.asyncio, pytest.mark.requires(Capability.GRANTED_HERE)]

ADD_ROWS = """
import os, sqlite3
rows = sqlite3.connect("app.db", timeout=60, isolation_level=None)
rows.execute("PRAGMA journal_mode=wal")
rows.execute("CREATE TABLE IF NOT EXISTS t (x)")
for number in range(50):
    rows.execute("INSERT INTO t VALUES (?)", (number,))
os._exit(0)
"""


@pytest.fixture
def here(root: Path) -> Path:
    """Return the directory of a user, whoever the tests are."""
    directory = root / "here"
    directory.mkdir()
    return directory


def writing(here: Path) -> Grants:
    return Grants(write=(str(here),), here=str(here))


def rows_of(database: Path) -> int:
    with closing(sqlite3.connect(database)) as rows:
        assert rows.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        count: int = rows.execute("SELECT count(*) FROM t").fetchone()[0]
    return count


@pytest.mark.requires(Capability.LIVE_GRANTS, Capability.PROGRAM_EXITS)
async def test_committed_rows_stay_though_nobody_closes_the_database(rig: Rig, here: Path) -> None:
    running = [rig.begin(rig.program(ADD_ROWS, grants=writing(here))) for _ in range(2)]
    for each in running:
        assert (await each.end()).kind is OutcomeKind.COMPLETED, each.observer.stderr
    assert rows_of(here / "app.db") == 100


@pytest.mark.integration
@pytest.mark.every_level
async def test_a_database_is_sound_after_a_timeout_in_the_midst_of_an_update(rig: Rig, here: Path) -> None:
    with closing(sqlite3.connect(here / "app.db")) as rows, rows:
        rows.execute("CREATE TABLE t (x)")
        rows.executemany("INSERT INTO t VALUES (?)", [("a" * 500,)] * 5_000)
    source = """
import sqlite3
rows = sqlite3.connect("app.db", isolation_level=None)
rows.execute("PRAGMA cache_size=5")
rows.execute("BEGIN")
print("begun", flush=True)
while True:
    rows.execute("UPDATE t SET x = x || 'b'")
"""
    outcome, heard = await rig.run(rig.program(source, grants=writing(here), timeout=2.0))
    assert outcome.kind is OutcomeKind.TIMED_OUT, heard.stderr
    assert rows_of(here / "app.db") == 5_000
    with closing(sqlite3.connect(here / "app.db")) as rows:
        assert rows.execute("SELECT DISTINCT x FROM t").fetchall() == [("a" * 500,)]


NAMES = ("a.txt", "b.txt", "sub/c.txt", "sub/d.txt", "e")
STEPS: tuple[Callable[[str, str], str], ...] = (
    lambda one, _: f"open({one!r}, 'w').write('new')",
    lambda one, _: f"open({one!r}, 'a').write('more')",
    lambda one, other: f"os.replace({one!r}, {other!r})",
    lambda one, _: f"os.remove({one!r})",
    lambda one, other: f"os.link({one!r}, {other!r})",
    lambda one, other: f"os.symlink({one!r}, {other!r})",
    lambda one, _: f"os.mkdir({one!r})",
    lambda one, _: f"os.chmod({one!r}, 0o600)",
    lambda one, _: f"fcntl.flock(open({one!r}), fcntl.LOCK_EX | fcntl.LOCK_NB)",
    lambda one, _: f"t = threading.Thread(target=lambda: open({one!r}, 'a').write('thread')); t.start(); t.join()",
    lambda one, _: f"kept.append(open({one!r}, 'a')); kept[-1].write('never closed')",
    lambda one, other: f"shutil.move({one!r}, {other!r})",
    lambda one, _: f"d = sqlite3.connect({one!r}); d.execute('CREATE TABLE t (x)'); d.commit()",
)
ENDS = (
    "",
    "sys.exit(3)",
    "sys.exit('words')",
    "os._exit(0)",
    "os._exit(4)",
    "os.abort()",
    "raise ValueError",
    "os.kill(os.getpid(), 9)",
    "os.kill(os.getpid(), 15)",
    "atexit.register(lambda: open('a.txt', 'a').write('at exit'))",
    "threading.Thread(target=lambda: (time.sleep(0.05), open('a.txt', 'a').write('late'))).start()",
)


def random_program(seed: int) -> str:
    """Return a program that does a dozen things to a few files, each of which may fail."""
    chance = seeded(seed)
    lines = ["import atexit, fcntl, os, shutil, sqlite3, sys, threading, time", "kept = []"]
    for _ in range(12):
        step = chance.choice(STEPS)(chance.choice(NAMES), chance.choice(NAMES))
        lines += ["try:", f"    {step}", "except (OSError, sqlite3.Error, shutil.Error) as error:"]
        lines += ["    print(type(error).__name__, getattr(error, 'errno', None))"]
    return "\n".join([*lines, "sys.stdout.flush()", chance.choice(ENDS)])


def picture(directory: Path) -> dict[str, object]:
    """Return all that is in the directory: modes, links and content."""
    seen: dict[str, object] = {}
    for path in sorted(directory.rglob("*")):
        found = path.lstat()
        content = path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None
        seen[str(path.relative_to(directory))] = (oct(found.st_mode), found.st_nlink, found.st_uid, content)
    return seen


def names_in(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def run_plainly(source: str, directory: Path) -> str:
    """Return what the program prints without Blixard."""
    words = [sys.executable, "-c", source]
    return subprocess.run(words, cwd=directory, capture_output=True, text=True, check=False).stdout


def fill(directory: Path) -> None:
    (directory / "sub").mkdir(parents=True)
    (directory / "a.txt").write_text("a")
    (directory / "sub" / "c.txt").write_text("c")


@pytest.mark.integration
@pytest.mark.requires(Capability.LIVE_GRANTS)
@pytest.mark.parametrize("seed", range(16))
async def test_a_program_leaves_the_directory_as_it_does_without_a_job(rig: Rig, root: Path, seed: int) -> None:
    source = random_program(seed)
    for name in ("plain", "job"):
        fill(root / name)
    said = run_plainly(source, root / "plain")
    _, heard = await rig.run(rig.program(source, grants=writing(root / "job")))
    assert heard.stdout == said, source
    assert picture(root / "job") == picture(root / "plain"), source


@pytest.mark.requires(Capability.LIVE_GRANTS, Capability.FUNCTIONS)
@pytest.mark.parametrize("seed", range(100, 106))
async def test_so_does_a_function(rig: Rig, root: Path, seed: int) -> None:
    source = f"def job():\n{textwrap.indent(random_program(seed), '    ')}\n"
    for name in ("plain", "job"):
        fill(root / name)
    said = run_plainly(f"{source}job()", root / "plain")
    _, heard = await rig.run(rig.function(source, grants=writing(root / "job")))
    assert heard.stdout == said, source
    assert picture(root / "job") == picture(root / "plain"), source


async def test_a_granted_directory_below_is_that_directory(rig: Rig, here: Path) -> None:
    (here / "data").mkdir()
    source = (
        "import os\nopen('data/new', 'w').write('x'); os.rename('data/new', 'data/kept'); open('own', 'w').write('x')"
    )
    grants = Grants(write=(str(here / "data"),), here=str(here))
    outcome, heard = await rig.run(rig.program(source, grants=grants))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert names_in(here) == ["data", "data/kept"]


async def test_links_can_be_granted(rig: Rig, here: Path) -> None:
    (here / "latest.csv").symlink_to("a.csv")
    latest = str(here / "latest.csv")
    show = "print(open('latest.csv').read().strip())"
    for grants in (
        Grants(read=(latest,), here=str(here)),
        Grants(read=(str(here),), write=(latest,), here=str(here)),
        Grants(write=(str(here), latest), here=str(here)),
    ):
        (here / "a.csv").write_text("1,2\n")
        outcome, heard = await rig.run(rig.program(show, grants=grants))
        assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "1,2\n"), heard.stderr
        if grants.write:
            outcome, heard = await rig.run(rig.program("open('latest.csv', 'a').write('3\\n')", grants=grants))
            assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
            assert (here / "a.csv").read_text() == "1,2\n3\n"


@pytest.mark.requires(Capability.LIVE_GRANTS)  # a copy of all programs would take a minute
async def test_the_system_s_directories_can_be_granted(rig: Rig) -> None:
    outcome, heard = await rig.run(rig.program("print('runs')", grants=Grants(read=("/bin",))))
    assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "runs\n"), heard.stderr


@pytest.mark.every_level
async def test_inputs_and_the_output_directory_keep_their_places_and_leave_nothing(rig: Rig, here: Path) -> None:
    source = (
        "import os\nprint(open('notes/in.txt').read())\nopen('out/r.txt', 'w').write('relative')\n"
        "open(os.environ['BLIXARD_OUTPUT'] + '/b.txt', 'w').write('by name')"
    )
    execution = rig.program(source, grants=writing(here), inputs={"notes/in.txt": b"input"})
    outcome, heard = await rig.run(execution)
    assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "input\n"), heard.stderr
    assert left(execution, outcome) == {"r.txt": b"relative", "b.txt": b"by name"}
    assert names_in(here) == (["out", "out/r.txt"] if rig.harness.isolation is Isolation.MINIMAL else [])


@pytest.mark.requires(Capability.LIVE_GRANTS)
async def test_a_file_may_be_larger_than_what_a_job_may_keep_for_itself(rig: Rig, here: Path) -> None:
    size = 2 * rig.settings.disk_mb * MIB
    outcome, heard = await rig.run(rig.program(f"open('big', 'w').truncate({size})", grants=writing(here)))
    assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
    assert (here / "big").stat().st_size == size


async def test_files_of_the_user_with_names_of_ours_stay_as_they_are(rig: Rig, here: Path, root: Path) -> None:
    (here / "out").mkdir()
    (here / "out" / "mine.txt").write_text("mine")
    with_file = root / "file"
    with_file.mkdir()
    (with_file / "out").write_text("a program")
    source = "import os\nopen(os.environ['BLIXARD_OUTPUT'] + '/r.txt', 'w').write('r')"
    for directory in (here, with_file):
        execution = rig.program(source, grants=writing(directory))
        outcome, heard = await rig.run(execution)
        assert outcome.kind is OutcomeKind.COMPLETED, heard.stderr
        assert left(execution, outcome) == {"r.txt": b"r"}
    assert names_in(here) == ["out", "out/mine.txt"]
    assert (with_file / "out").read_text() == "a program"


async def test_a_job_sees_the_file_that_was_sent_though_the_user_has_changed_it(rig: Rig, here: Path) -> None:
    (here / "data.csv").write_text("changed")
    (here / "other.txt").write_text("other")
    source = (
        "print(open('data.csv').read(), open('other.txt').read())\n"
        "open('other.txt', 'a').write('!'); open('out/r.txt', 'w').write('r')"
    )
    execution = rig.program(source, grants=writing(here), inputs={"data.csv": b"sent"})
    outcome, heard = await rig.run(execution)
    assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "sent other\n"), heard.stderr
    assert left(execution, outcome) == {"r.txt": b"r"}
    assert names_in(here) == ["data.csv", "other.txt"]
    assert [(here / name).read_text() for name in names_in(here)] == ["changed", "other!"]


@pytest.mark.every_level
async def test_an_input_keeps_its_place_though_a_link_leads_out_of_the_directory(
    rig: Rig, here: Path, root: Path
) -> None:
    (root / "foreign").mkdir()
    (root / "foreign" / "x.txt").write_text("sent")
    (here / "data").symlink_to(root / "foreign")
    (here / "other.txt").write_text("other")
    source = "print(open('data/x.txt').read()); open('other.txt', 'a').write('!')"
    outcome, heard = await rig.run(rig.program(source, grants=writing(here), inputs={"data/x.txt": b"sent"}))
    assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "sent\n"), heard.stderr
    assert (here / "other.txt").read_text() == "other!"
    assert names_in(root / "foreign") == ["x.txt"]


async def test_an_input_that_finds_a_directory_in_its_place_is_refused(rig: Rig, here: Path) -> None:
    (here / "notes").mkdir()
    outcome, _ = await rig.run(rig.program("pass", grants=writing(here), inputs={"notes": b"x"}))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "GrantRefused"
    assert "use another path for the input" in outcome.error.message
    assert names_in(here) == ["notes"]


@pytest.mark.every_level
async def test_what_cannot_be_copied_is_no_obstacle_to_the_rest(rig: Rig, here: Path) -> None:
    os.mkfifo(here / "pipe")
    (here / "a.txt").write_text("text")
    outcome, heard = await rig.run(
        rig.program("print(open('a.txt').read())", grants=Grants(read=(str(here),), here=str(here)))
    )
    assert (outcome.kind, heard.stdout) == (OutcomeKind.COMPLETED, "text\n"), heard.stderr
