"""A job whose code closes nothing leaves the files that the same code leaves as a program of its own."""

from __future__ import annotations

import os
import shelve
import subprocess
import sys
from pathlib import Path

import pytest

from blixard.domain.grants import Grants
from blixard.domain.outcome import OutcomeKind
from tests.waiting import until

from .harness import Capability, Rig, left

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.requires(Capability.FUNCTIONS, Capability.OUTPUT_DIRECTORY),
]
LEAVES_OPEN = """
import atexit, bz2, csv, dbm.dumb, gzip, io, logging, logging.handlers, lzma, mmap, os, shelve, \
sqlite3, tarfile, tempfile
import threading, time, weakref, zipfile
from pathlib import Path

KEPT = []

def lines(path):
    with open(path, "w") as file:
        file.write("first")
        yield
        file.write("never")

def job():
    out = Path(os.environ["BLIXARD_OUTPUT"])
    KEPT.append(csv.writer(open(out / "a.csv", "w", newline="")))
    KEPT[-1].writerow([1, "é"])
    for file in (gzip.GzipFile(out / "a.gz", "w", mtime=0), bz2.open(out / "a.bz2", "w"), lzma.open(out / "a.xz", "w")):
        KEPT.append(io.TextIOWrapper(file))
        KEPT[-1].write("text" * 9)
    KEPT.append(zipfile.ZipFile(out / "a.zip", "w"))
    KEPT[-1].writestr(zipfile.ZipInfo("a.txt"), "text")
    KEPT.append(tarfile.open(out / "a.tar", "w"))
    KEPT[-1].addfile(tarfile.TarInfo("a.txt"))
    KEPT.append(shelve.Shelf(dbm.dumb.open(str(out / "shelf"), "c"), writeback=True))
    KEPT[-1]["a"] = []
    KEPT[-1]["a"].append(1)
    KEPT.append(sqlite3.connect(out / "a.db"))
    KEPT[-1].executescript("PRAGMA journal_mode=wal; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
    logger = logging.getLogger("job")
    logger.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler(out / "a.log")))
    logger.warning("remembered")
    KEPT.append(tempfile.TemporaryDirectory(dir=out))
    file = open(out / "mapped", "wb+")
    file.truncate(8)
    KEPT.append(mmap.mmap(file.fileno(), 8))
    KEPT[-1][:4] = b"text"
    KEPT.append(lines(out / "lines"))
    next(KEPT[-1])
    KEPT.append(os.popen(f"cat > {out}/piped", "w"))
    KEPT[-1].write("through a pipe")
    weakref.finalize(logger, (out / "finalized").write_text, "1")
    atexit.register((out / "at-exit").write_text, "1")
    threading.Thread(target=lambda: (time.sleep(0.1), (out / "late").write_text("1"))).start()
"""

FILES = 17


def run_plainly(directory: Path) -> dict[str, bytes]:
    """Run the code as a program of its own, and return what it has left in this directory."""
    program = [sys.executable, "-c", f"{LEAVES_OPEN}\njob()"]
    subprocess.run(program, env={**os.environ, "BLIXARD_OUTPUT": str(directory)}, check=True)
    until(lambda: (directory / "piped").read_bytes() != b"", "the last child process to write")
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


@pytest.mark.parametrize("is_script", [False, True], ids=["function", "script"])
async def test_what_a_job_leaves_open_is_as_whole_as_without_blixard(
    rig: Rig, tmp_path: Path, *, is_script: bool
) -> None:
    expected = run_plainly(tmp_path)
    assert len(expected) == FILES
    execution = rig.program(f"{LEAVES_OPEN}\njob()") if is_script else rig.function(LEAVES_OPEN)
    outcome, _ = await rig.run(execution)
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert left(execution, outcome) == expected


LEAVES_TO_THE_END = """
import dbm.dumb, pathlib, shelve, tempfile, weakref

KEPT = []

class Kept:
    pass

def job(place):
    KEPT.append(shelve.Shelf(dbm.dumb.open(f"{place}/shelf", "c"), writeback=True))
    KEPT[-1]["a"] = []
    KEPT[-1]["a"].append(1)
    KEPT.append(tempfile.TemporaryDirectory(dir=place))
    KEPT.append(Kept())
    weakref.finalize(KEPT[-1], pathlib.Path(place, "log").write_text, "finalized")
"""


@pytest.mark.requires(Capability.WARM)
async def test_what_a_warm_function_leaves_is_done_when_its_process_is_not_needed_any_more(own_rig: Rig) -> None:
    place = own_rig.root / "kept"
    place.mkdir()
    place.chmod(0o777)
    outcome, _ = await own_rig.run(
        own_rig.function(LEAVES_TO_THE_END, str(place), grants=Grants(write=(str(place),)), **own_rig.harness.spec)
    )
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    await own_rig.backend.stop()
    assert (place / "log").read_text() == "finalized"
    assert not [path for path in place.iterdir() if path.is_dir()]
    with shelve.open(str(place / "shelf"), flag="r") as shelf:
        assert dict(shelf) == {"a": [1]}


MANY_DESCRIPTORS = """
import os, resource, subprocess
def job():
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    subprocess.Popen(["sleep", "0.2"])
    for _ in range(min(1100, hard - 100)):
        os.open(os.devnull, os.O_RDONLY)
"""


@pytest.mark.requires(Capability.PROCESSES)
async def test_job_returns_with_many_descriptors(rig: Rig) -> None:
    """Without a sandbox's limit, they exceed the range of select(). Compare celery/celery#6504."""
    outcome, heard = await rig.run(rig.function(MANY_DESCRIPTORS))
    assert outcome.kind is OutcomeKind.COMPLETED, (outcome.error, heard.stderr)
