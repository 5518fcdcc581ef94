"""Jobs without a sandbox write beside their code: each finds it clean, and whoever waits is told what was there."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from blixard.domain.outcome import NotKept, Outcome, OutcomeKind
from blixard.domain.payload import ScriptPayload
from blixard.domain.requirements import JobRequirements
from blixard.domain.rules.limits import MAX_STRAY_FILES
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.files.bundle_copy import BundleCopy, CodeCopyPool, materialize_bundle
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.zygote.messages import CodeLocation
from tests.support.process_backend import MINIMAL, Jobs, backend, jobs, run, value

__all__ = ["backend", "jobs"]

COUNT = """
import os, sqlite3
from pathlib import Path
CACHE = Path(__file__).with_name("cache")
CACHE.mkdir(exist_ok=True)

def job(i):
    assert list(CACHE.iterdir()) == []
    (CACHE / f"{i}.json").write_text("{}")
    database = sqlite3.connect(Path(__file__).with_name("shop.db"))
    database.execute("CREATE TABLE IF NOT EXISTS sales (n)")
    database.execute("INSERT INTO sales VALUES (1)")
    database.commit()
    return database.execute("SELECT count(*) FROM sales").fetchone()[0]
"""
LOG = """
import logging, os
from pathlib import Path
logging.basicConfig(filename=Path(__file__).with_name("app.log"))

def job():
    logging.warning("seen")
    return os.getpid()
"""


def not_kept(outcome: Outcome) -> tuple[str, ...]:
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    return () if outcome.not_kept is None else outcome.not_kept.files


@pytest.mark.parametrize("needs", [MINIMAL, JobRequirements(isolation=MINIMAL.isolation, cpus=1)], ids=["warm", "once"])
async def test_each_job_finds_clean_code_and_its_files_are_named(
    backend: ProcessBackend, jobs: Jobs, needs: JobRequirements
) -> None:
    executions = [jobs.function(COUNT, i, requirements=needs) for i in range(12)]
    outcomes = await asyncio.gather(*(run(backend, execution) for execution in executions))
    assert [value(outcome) for outcome in outcomes] == [1] * 12
    for i, outcome in enumerate(outcomes):
        assert not_kept(outcome) == (f"cache/{i}.json beside the code", "shop.db beside the code")
    (bundle,) = executions[0].blobs.values()
    assert [path.name for path in bundle.iterdir()] == ["jobs.py"]


def script(jobs: Jobs, source: str) -> Execution:
    (jobs.root / "bundle").mkdir(exist_ok=True)
    (jobs.root / "bundle" / "main.py").write_text(source)
    payload = ScriptPayload(path="main.py", bundle="b" * 64)
    spec = JobSpec(name="main", payload=payload, requirements=MINIMAL)
    return Execution(
        ref=jobs.ref(),
        spec=spec,
        arguments=b"[]",
        blobs={"b" * 64: jobs.root / "bundle"},
        output=str(jobs.root / f"out-{jobs.ref().job_id}"),
    )


async def test_each_script_finds_clean_code_and_its_files_are_named(backend: ProcessBackend, jobs: Jobs) -> None:
    source = "from pathlib import Path\nwith (Path(__file__).parent / 'r.json').open('x') as file: file.write('{}')\n"
    outcomes = await asyncio.gather(*(run(backend, script(jobs, source)) for _ in range(6)))
    assert [outcome.not_kept for outcome in outcomes] == [NotKept("main", ("r.json beside the code",))] * 6
    assert "absolute path" in NotKept("main", ("r.json beside the code",)).describe()


async def test_a_log_beside_the_code_ends_no_process(backend: ProcessBackend, jobs: Jobs) -> None:
    outcomes = [await run(backend, jobs.function(LOG)) for _ in range(5)]
    assert len({value(outcome) for outcome in outcomes}) == 1
    assert [not_kept(outcome) for outcome in outcomes] == [("app.log beside the code",)] * 5


def names_in(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


async def test_no_copy_outlives_its_backend(backend: ProcessBackend, jobs: Jobs) -> None:
    before = names_in(jobs.root)
    await run(backend, jobs.function(LOG))
    assert any("-" in name and not name.startswith("scratch") for name in names_in(jobs.root) - before)
    await backend.stop()
    assert [name for name in names_in(jobs.root) - before if "-" in name] == []


@pytest.fixture
def place(tmp_path: Path) -> CodeLocation:
    (tmp_path / "bundle" / "shop").mkdir(parents=True)
    (tmp_path / "bundle" / "shop" / "main.py").write_text("x = 1\n")
    place = CodeCopyPool(1).acquire(str(tmp_path / "bundle"))
    materialize_bundle(place)
    return place


def test_every_change_is_noticed_once(place: CodeLocation) -> None:
    copy, code = BundleCopy(place), Path(place.copy)
    (code / "shop" / "__pycache__").mkdir()
    (code / "shop" / "__pycache__" / "main.pyc").write_text("x")
    assert copy.is_unchanged()
    (code / "new" / "deep").mkdir(parents=True)
    (code / "new" / "deep" / "a.csv").write_text("x")
    assert not copy.is_unchanged()
    assert copy.collect_modified_files() == ("new/deep/a.csv beside the code",)
    (code / "new" / "deep" / "b.csv").write_text("x")  # in a directory that has come since
    assert not copy.is_unchanged()
    assert copy.collect_modified_files() == ("new/deep/b.csv beside the code",)
    (code / "shop" / "main.py").unlink()
    assert not copy.is_unchanged()
    assert copy.collect_modified_files() == ()
    assert copy.is_unchanged()
    for number in range(50):
        (code / f"{number}.csv").write_text("x")
    assert not copy.is_unchanged()
    assert len(copy.collect_modified_files()) == MAX_STRAY_FILES


def test_a_clean_copy_is_used_again_and_a_changed_one_made_anew(place: CodeLocation) -> None:
    inode = Path(place.copy).stat().st_ino
    BundleCopy(place).cache_if_unchanged()
    materialize_bundle(place)
    assert Path(place.copy).stat().st_ino == inode
    copy = BundleCopy(place)
    with Path(place.copy, "shop", "main.py").open("a") as file:
        file.write("x = 2\n")
    copy.cache_if_unchanged()
    materialize_bundle(place)
    assert Path(place.copy, "shop", "main.py").read_text() == "x = 1\n"


def test_places_are_bounded_and_those_of_the_same_bundle_come_first() -> None:
    places = CodeCopyPool(2)
    used = [places.acquire(f"/{name}") for name in "abc"]
    for place in used[:2]:
        places.release(place)
    assert places.acquire("/b") == used[1]
    places.release(used[1])
    assert places.acquire("/d") == CodeLocation("/d", used[0].directory)


async def test_what_an_import_writes_is_named_once(backend: ProcessBackend, jobs: Jobs) -> None:
    source = "from pathlib import Path\nPath(__file__).with_name('a.json').write_text('{}')\ndef job(): pass\n"
    outcomes = [await run(backend, jobs.function(source)) for _ in range(3)]
    assert [not_kept(outcome) for outcome in outcomes] == [("a.json beside the code",), (), ()]


def test_a_copy_that_is_gone_ends_its_process_and_costs_no_job(place: CodeLocation) -> None:
    """With a bundle that is used no more, its copies go, though a warm process may still have one."""
    materialize_bundle(place)
    copy = BundleCopy(place)
    remove_tree(place.directory)
    assert not copy.is_unchanged()
    assert copy.collect_modified_files() == ()
