"""`blixard verify`, also available under `blixard cluster`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.cli.invocation import Invocation
from blixard.cli.local_store import MAX_PRINTED, find_database, get_local_settings, open_blobs, require_named_directory
from blixard.cli.output import note, print_json, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.text.quantities import plural
from blixard.errors import ConfigError, InvalidRequest, StoreDamaged
lazy from blixard.config.recorded import RECORD_NAME, has_external_key, read_recorded
lazy from blixard.config.settings import Settings
lazy from blixard.core.services.guards.keys import REMEDY as KEY_REMEDY
lazy from blixard.core.services.guards.keys import describe_missing_keys, find_missing_keys
lazy from blixard.core.storage.files.logs import check_logs
lazy from blixard.core.storage.recovery.backup import (
    COMMITS,
    check_blob,
    check_database,
    check_outputs,
    list_blob_references,
    recovery_hint,
    verify_backup,
)
lazy from blixard.core.storage.recovery.key_check import count_sealed
lazy from blixard.core.storage.recovery.rescue import rescue
lazy from blixard.core.storage.recovery.table_digests import digest_at_same_commit
lazy from blixard.core.storage.sealing import KEY_FILE
lazy from blixard.core.storage.sqlite.existing import MANIFEST
lazy from blixard.core.storage.sqlite.lost_wal import LOSS, REMEDY, has_lost_writes
lazy from blixard.core.storage.sqlite.wal import check_wal
lazy from blixard.infrastructure import ProductionInfrastructureFactory

app = CommandGroup()
VERIFY_HELP = (
    "Check backups and data directories for corruption: the database structure, dangling references, and the contents "
    "of every blob and log. Directories of several nodes are also compared at the same commit. Default: this host's "
    "data directory."
)


class VerifyResult(msgspec.Struct, frozen=True):
    """The result of verifying one directory.

    ``kind`` is ``backup``, ``machine`` (a single host's data directory), ``node``, or ``cluster`` for the comparison of
    several nodes.
    """

    place: str
    kind: str
    problems: list[str]


@app.command(
    help=VERIFY_HELP,
    epilog=examples(
        "verify",
        "verify /mnt/backups/monday",
        "verify /srv/node-1 /srv/node-2 /srv/node-3",
        "verify --rescue /srv/rescued",
    ),
)
def verify(
    ctx: Context,
    places: Annotated[
        list[Path] | None, argument(metavar="[PLACE]...", help="Backups or data directories to check.")
    ] = None,
    rescue: Annotated[
        Path | None,
        option(metavar="DIR", help="Copy all intact data to this new data directory and report corrupt data."),
    ] = None,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    settings = get_local_settings(invocation)
    if not places:
        require_named_directory(invocation)
    if rescue is not None:
        return _rescue(invocation, settings, places or [settings.storage.data_dir], rescue, as_json=as_json)
    verdicts = invocation.run(_verify_all(places or [settings.storage.data_dir], settings))
    if as_json:
        print_json(verdicts)
    else:
        for verdict in verdicts:
            print_line(f"{verdict.place} ({verdict.kind}): {_summarize(verdict.problems)}")
            for problem in verdict.problems[:MAX_PRINTED]:
                print_line(f"  {problem}")
            _print_next_step(verdict)
    return 1 if any(verdict.problems for verdict in verdicts) else 0


def _print_next_step(verdict: VerifyResult) -> None:
    """Explain how to recover from a corrupt backup or database. Other corruption affects only the item itself."""
    place = Path(verdict.place)
    if verdict.kind == "backup" and any("when the backup was made" not in problem for problem in verdict.problems):
        note(f"next: {recovery_hint(place)}")
    elif verdict.kind in {"machine", "node"} and str(find_database(place)[0]) in "\n".join(verdict.problems):
        other = "restore a backup" if verdict.kind == "machine" else "replace this node with a new one"
        note(f"next: {other}, or stop all processes that use this directory and copy the intact data:")
        note(f"  blixard --data-dir {place} verify --rescue NEW")


def _rescue(invocation: Invocation, settings: Settings, places: list[Path], target: Path, *, as_json: bool) -> int:
    if len(places) > 1:
        raise InvalidRequest("--rescue takes one data directory", field="--rescue")
    database, _ = find_database(places[0])
    blobs = open_blobs(places[0], settings)
    result = invocation.run(rescue(database, blobs, places[0], target.absolute()))
    if as_json:
        print_json({"data_dir": str(target), "jobs": result.jobs, "blobs": result.blobs, "lost": result.lost})
    else:
        print_line(f"{target}: {plural(result.jobs, 'job')}, {plural(result.blobs, 'blob')}")
        for loss in result.lost:
            print_line(f"  {loss}")
    return 1 if result.lost else 0


def _summarize(problems: list[str]) -> str:
    return plural(len(problems), "problem") if problems else "in order"


async def _verify_all(places: list[Path], settings: Settings) -> list[VerifyResult]:
    verdicts = [await _verify(place, settings) for place in places]
    nodes = [find_database(place)[0] for place, verdict in zip(places, verdicts, strict=True) if verdict.kind == "node"]
    if len(nodes) > 1:
        verdicts.append(VerifyResult(", ".join(map(str, places)), "cluster", await asyncio.to_thread(_compare, nodes)))
    return verdicts


async def _verify(place: Path, settings: Settings) -> VerifyResult:
    if (place / MANIFEST).exists():
        return VerifyResult(str(place), "backup", await verify_backup(place))
    path, kind = find_database(place)
    if problems := await asyncio.to_thread(check_wal, path):
        return VerifyResult(
            str(place), kind, [*problems, "further checks were skipped, because they would delete the corrupt file"]
        )
    problems = await asyncio.to_thread(check_database, path)
    if kind == "machine" and not problems:  # A node may lack logs that other nodes hold.
        problems = await asyncio.to_thread(check_outputs, path, place / "logs")
    problems += await _check_blobs(place, path, settings)
    problems += await asyncio.to_thread(lambda: list(check_logs(place / "logs")))
    if has_lost_writes(path):
        problems.append(f"{LOSS}; {REMEDY}")
    problems += await asyncio.to_thread(_check_keys, place, path, settings)
    return VerifyResult(str(place), kind, problems)


async def _check_blobs(data_dir: Path, database: Path, settings: Settings) -> list[str]:
    try:
        blobs = open_blobs(data_dir, settings)
    except ConfigError as error:
        if settings.storage.blob_url:  # An invalid URL is a usage error.
            raise
        return [f"the blobs were not checked: {error}; {error.hint}"]
    try:
        digests = await asyncio.to_thread(list_blob_references, database)
    except StoreDamaged:  # already reported by check_database
        return ["the blobs were not checked: the blob index is on a corrupt page"]
    return [fault for digest in digests if (fault := await check_blob(blobs, digest))]


def _check_keys(data_dir: Path, database: Path, settings: Settings) -> list[str]:
    if read_recorded(data_dir).has_external_key and not has_external_key(settings):
        note("the encryption key was not checked: set the server's secrets.key or secrets.key_file for this command")
        return []
    storage = settings.storage.model_copy(update={"data_dir": data_dir})
    keys = ProductionInfrastructureFactory(settings.model_copy(update={"storage": storage})).create_key_source()
    missing = find_missing_keys(count_sealed(database), keys)
    if not missing:
        return []
    problem = f"{describe_missing_keys(missing)}; {KEY_REMEDY}"
    if has_external_key(settings) or (data_dir / KEY_FILE).exists() or (data_dir / RECORD_NAME).exists():
        return [problem]
    note(problem)  # After a restore or an upgrade, nothing says whether the server has its key in a setting.
    return []


def _compare(databases: list[Path]) -> list[str]:
    found = digest_at_same_commit(databases, f"SELECT commit_number FROM {COMMITS}")
    if not found:
        return ["the nodes never reached the same commit during the check: try again under a lighter write load"]
    first, *others = found.items()
    return [
        f"table {table} differs between {path} and {first[0]}"
        for path, digests in others
        for table in sorted({*first[1], *digests})
        if first[1].get(table) != digests.get(table)
    ]
