"""Replace rows that were lost from a rescued database, so that the rows that depend on them remain usable."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import apsw
import msgspec

from blixard.core.storage.recovery.table_roots import HEADER_BYTES, PAGE, PAGE_COUNT, is_schema_leaf, restore_root
from blixard.core.storage.sqlite.migrator import load_migrations, migrate
from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation
from blixard.domain.rules.placement import class_key
from blixard.domain.spec import JobSpec, encode_spec
from blixard.domain.text.quantities import plural

SCHEMA = r"""SELECT type, name, sql FROM sqlite_schema
WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite\_%' ESCAPE '\' AND tbl_name NOT LIKE '\_%' ESCAPE '\'"""
_TREE_PAGES = (b"\x02", b"\x05", b"\x0a", b"\x0d")
"""The type bytes that valid B-tree pages start with."""
_LOST = encode_spec(JobSpec(name="lost", payload=CommandPayload(argv=("code-was-lost",))))
_COUNT_WITHOUT_SPEC = "SELECT count(*) FROM jobs WHERE spec_id NOT IN (SELECT id FROM specs)"
_ADD_SPECS = """
INSERT INTO specs (id, namespace, digest, class_id, name, body, created_at)
SELECT spec_id, min(namespace), 'lost-' || spec_id, min(class_id), 'lost', ?, min(created_at)
FROM jobs WHERE spec_id NOT IN (SELECT id FROM specs) GROUP BY spec_id
"""
_FAIL_JOBS = """
UPDATE jobs SET state = 'failed', is_ready = 0, finished_at = :now, updated_at = :now, exit_code = NULL,
    outcome = 'failed',
    error = json_object('type', 'DataLost', 'message', :reason, 'retryable', json('false'), 'hint', 'submit it again')
WHERE """
_WITHOUT_SPEC = "finished_at IS NULL AND spec_id IN (SELECT id FROM specs WHERE digest = 'lost-' || id)"
_WITHOUT_PARENT = """state = 'blocked' AND waits_for > (
    SELECT count(*) FROM dependencies AS d WHERE d.child = jobs.seq AND d.parent_state IS NULL
        AND (d.parent IN (SELECT seq FROM jobs) OR -d.parent IN (SELECT seq FROM awaited_batches)
            OR abs(d.parent) = 9007199254740992)
)"""
_WITHOUT_CHILD = """finished_at IS NULL AND (SELECT body ->> '$.workflow' FROM specs WHERE id = spec_id) AND EXISTS (
    SELECT child FROM children WHERE parent = jobs.seq AND child NOT IN (SELECT seq FROM jobs)
    UNION ALL
    SELECT parent FROM dependencies WHERE child = jobs.seq AND attempt IS NOT NULL AND parent_state IS NULL
        AND parent NOT IN (SELECT seq FROM jobs) AND -parent NOT IN (SELECT seq FROM awaited_batches)
)"""
_DELETE_LOST_PLACES = """
DELETE FROM job_sequences WHERE job NOT IN (SELECT seq FROM jobs);
DELETE FROM sequence_places WHERE job NOT IN (SELECT seq FROM jobs);
"""
_WITHOUT_PLACE = """state = 'blocked' AND after ->> '$[0][3]' IS NOT NULL AND NOT EXISTS (
    SELECT 1 FROM sequence_places WHERE job = jobs.seq AND NOT is_inherited
)"""
_ADVANCE_SEQUENCES = "INSERT INTO advance_sequence SELECT DISTINCT namespace, key FROM sequence_places"
_LOST_CLASSES = """
SELECT class_id, namespace, body, created_at FROM specs
WHERE class_id NOT IN (SELECT id FROM placement_classes) GROUP BY class_id
"""


def fill_gaps(writer: apsw.Connection) -> Iterator[str]:
    """Recreate lost specs and placement classes, fail the jobs that can no longer run, and describe each loss."""
    if count := int(str(writer.execute(_COUNT_WITHOUT_SPEC).get)):
        writer.execute(_ADD_SPECS, (_LOST,))
        yield f"the code and options of {plural(count, 'job')} were lost; results were kept"
    for class_id, namespace, body, created_at in writer.execute(_LOST_CLASSES).fetchall():
        _add_class(writer, class_id, str(namespace), msgspec.json.decode(str(body), type=JobSpec), created_at)
    yield from _fail_jobs(writer, _WITHOUT_SPEC, "its code and options were on a corrupt database page")
    yield from _fail_jobs(writer, _WITHOUT_PARENT, "one of its dependencies was on a corrupt database page")
    if writer.table_exists("main", "children"):  # The database may be older than workflows.
        yield from _fail_jobs(writer, _WITHOUT_CHILD, "one of its children was on a corrupt database page")
    if writer.table_exists("main", "sequence_places"):
        writer.execute(_DELETE_LOST_PLACES)
        yield from _fail_jobs(writer, _WITHOUT_PLACE, "its place in its sequence was on a corrupt database page")
        writer.execute(_ADVANCE_SEQUENCES)


def _add_class(
    writer: apsw.Connection, class_id: apsw.SQLiteValue, namespace: str, spec: JobSpec, created_at: apsw.SQLiteValue
) -> None:
    is_default_sandbox = spec.requirements.isolation is not Isolation.MINIMAL and spec.grants == Grants()
    wants_own = namespace != DEFAULT_NAMESPACE and not is_default_sandbox
    key = class_key(namespace, spec, f"rescued-{class_id}", wants_own=wants_own)
    values = {**key, "id": class_id, "is_open": 1, "created_at": created_at}
    names, placeholders = ", ".join(values), ", ".join(f":{name}" for name in values)
    writer.execute(f"INSERT INTO placement_classes ({names}) VALUES ({placeholders})", values)


def _fail_jobs(writer: apsw.Connection, condition: str, reason: str) -> Iterator[str]:
    writer.execute(_FAIL_JOBS + condition, {"now": time.time_ns() // 1_000, "reason": reason})
    if count := writer.changes():
        yield f"marked {plural(count, 'job')} as failed: {reason}"


def restore_migrations(writer: apsw.Connection) -> bool:
    """Rebuild the migration history by matching the schema against each known version. Return whether one matched."""
    expected = set(writer.execute(SCHEMA))
    for reference in _reference_databases():
        if set(reference.execute(SCHEMA)) == expected:
            writer.execute("DELETE FROM schema_migrations")
            writer.executemany(
                "INSERT INTO schema_migrations VALUES (?, ?, ?, ?)",
                reference.execute("SELECT * FROM schema_migrations"),
            )
            return True
    return False


def restore_schema_pages(database: Path) -> bool:
    """Rewrite the corrupt ``sqlite_schema`` pages in a copy of a database, and return whether that was possible.

    Apart from the header, these pages are identical to those of an empty database created by the same release. After an
    upgrade they may hold other tables, in which case only the first page can be replaced.
    """
    pages: dict[int, bytes] = {}
    best_score = 0
    with database.open("r+b") as file:
        for reference in _reference_databases():
            image = reference.serialize("main")
            numbers = reference.execute(
                "SELECT pageno FROM dbstat WHERE name = 'sqlite_schema' AND pageno > 1"
            ).fetchall()
            expected = {
                offset: image[offset : offset + PAGE] for offset in ((int(str(page)) - 1) * PAGE for (page,) in numbers)
            }
            others = [found for offset, page in expected.items() if (found := _read_page(file, offset)) != page]
            score = len(expected) - 2 * len(others)
            if score >= best_score and not any(page.startswith(_TREE_PAGES) for page in others):
                pages, best_score = {0: image[:PAGE], **expected}, score
        if not pages and _read_page(file, 0).startswith(_TREE_PAGES, HEADER_BYTES):
            return False  # the corruption is in another page
        for offset, page in (pages or {0: image[:HEADER_BYTES]}).items():
            file.seek(offset)
            file.write(page)
        count = file.seek(0, os.SEEK_END) // PAGE  # the file may have been truncated, or extended above
        file.seek(PAGE_COUNT.start)
        file.write(count.to_bytes(4))
    return bool(pages) or restore_root(database, 1, is_schema_leaf)


def _read_page(file: BinaryIO, offset: int) -> bytes:
    file.seek(offset)
    return file.read(PAGE)


def _reference_databases() -> Iterator[apsw.Connection]:
    """Yield an empty database at each schema version, in each layout that a release has written."""
    migrations = load_migrations(Path(__file__).parents[1] / "migrations")
    for auto_vacuum, secure_delete in (("NONE", False), ("INCREMENTAL", False), ("INCREMENTAL", True)):
        with closing(apsw.Connection(":memory:")) as reference:
            reference.pragma("auto_vacuum", auto_vacuum)
            reference.pragma("secure_delete", secure_delete)
            for count in range(1, len(migrations) + 1):
                # The size of the time decides where pages split.
                migrate(reference, migrations[:count], applied_at=time.time_ns() // 1_000)
                yield reference
