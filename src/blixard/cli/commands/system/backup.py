"""`blixard backup`, `restore` and `verify`, also available under `blixard cluster`, and `blixard compact`."""

from __future__ import annotations

import asyncio
import functools
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec

from blixard import __version__
from blixard.cli.invocation import Invocation
from blixard.cli.output import note, print_json, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.text.quantities import format_duration, format_size, plural
from blixard.errors import ConfigError, InvalidRequest, StoreDamaged

if TYPE_CHECKING:
    from blixard.config.settings import Settings
    from blixard.core.storage.files.blobs import BlobStore
    from blixard.core.storage.recovery.restart import Repeats
    from blixard.sandboxes.records import SandboxRecord

app = CommandGroup()
MAX_PRINTED = 20
_RECREATE_COMMANDS = {
    "secrets": "blixard secret set NAME",
    "triggers": "blixard trigger rotate NAME",
    "webhooks": "blixard webhook remove NAME, then webhook add",
}


class VerifyResult(msgspec.Struct, frozen=True):
    """The result of verifying one directory.

    ``kind`` is ``backup``, ``machine`` (a single host's data directory), ``node``, or ``cluster`` for the comparison of
    several nodes.
    """

    place: str
    kind: str
    problems: list[str]


BACKUP_HELP = (
    "Back up a consistent snapshot of the database, with its blobs and stored job input, to a new directory. The "
    "server keeps running. In a cluster, run this on one node. Job output, local sandboxes, certificates and the "
    "encryption key for secrets are not included."
)
RESTORE_HELP = (
    "Verify a backup and restore it to a standalone data directory, which must be new or empty. To restore a cluster, "
    "run `blixard cluster init --from DIR` on that directory and then rejoin the other nodes.\n\n"
    "Work done since the backup is done again, and tokens revoked since then are valid again. Use --paused to review "
    "them first, and for any copy of a server that still runs. To pause a copied data directory in place, pass that "
    "directory as both --data-dir and BACKUP."
)
VERIFY_HELP = (
    "Check backups and data directories for corruption: the database structure, dangling references, and the contents "
    "of every blob and log. Directories of several nodes are also compared at the same commit. Default: this host's "
    "data directory."
)


@app.command(help=BACKUP_HELP, epilog=examples("backup /mnt/backups/monday", "backup --keep 7 /mnt/backups/daily"))
def backup(
    ctx: Context,
    target: Annotated[Path, argument(metavar="DIR", help="Directory to create for the backup.")],
    keep: Annotated[
        int | None,
        option(
            metavar="N",
            min=1,
            max=1000,
            help="Create the backup inside DIR, verify it, and then delete all but the newest N that this store has "
            "made there.",
        ),
    ] = None,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    from blixard.core.cluster.store_lookup import check_store_id, find_store_id
    from blixard.core.services.clock import SystemClock
    from blixard.core.storage.recovery.backup import make_backup
    from blixard.core.storage.recovery.backup_records import LAST_BACKUP, write_record
    from blixard.core.storage.recovery.rotation import add_backup

    settings = _local_settings(invocation)
    check_store_id(settings.storage.data_dir, settings.storage.id)
    database, _ = find_database(settings.storage.data_dir)
    blobs = _open_blobs(settings.storage.data_dir, settings)
    now = SystemClock().now()
    logs = settings.storage.data_dir / "logs"
    make = functools.partial(make_backup, database, blobs, now=now, version=__version__, logs=logs)
    data_dir = settings.storage.data_dir
    deleted: list[str] = []
    if keep is None:
        result = invocation.run(make(target.absolute()))
    else:
        store = find_store_id(data_dir)
        added = invocation.run(add_backup(make, target.absolute(), data_dir=data_dir, store=store, keep=keep, now=now))
        if added.unmanaged:
            note(f"--keep ignores {plural(added.unmanaged, 'other backup')} in {target}; delete obsolete ones by hand")
        target /= added.path.name
        result = added.manifest
        deleted = added.deleted
    if not result.missing and not write_record(data_dir / LAST_BACKUP, now):
        note(f"{data_dir} cannot be written, so the metrics will not show this backup")
    if as_json:
        print_json(
            {
                "backup": str(target),
                "jobs": result.jobs,
                "blobs": len(result.blobs),
                "missing": result.missing,
                "commit": result.commit,
                "deleted": deleted,
            }
        )
    else:
        print_line(f"{target}: {plural(result.jobs, 'job')}, {plural(len(result.blobs), 'blob')}")
        for name in deleted:
            print_line(f"deleted {name}")
        _warn_about_sandboxes(settings.storage.data_dir)
        for digest in result.missing[:MAX_PRINTED]:
            note(f"blob {digest} is missing locally and was not backed up; in a cluster, it may exist on another node")
    return 1 if result.missing else 0


def _warn_about_sandboxes(data_dir: Path) -> None:
    """Warn that persistent sandboxes are not included in the backup, if there are any."""
    if live := find_sandboxes(data_dir):
        name = live[0].asked.name or live[0].id
        note(
            f"persistent sandboxes are not backed up ({len(live)} found); copy their files with: "
            f"blixard sandbox copy {name}:. DIR"
        )


def find_sandboxes(data_dir: Path) -> list[SandboxRecord]:
    """Return the sandboxes of the host itself. They are neither backed up nor copied into a cluster."""
    from blixard.sandboxes.copies import WorkingCopies

    return [record for record in WorkingCopies(data_dir / "boxes").list_all() if record.ended_at is None]


@app.command(
    help=RESTORE_HELP,
    epilog=examples(
        "--data-dir /srv/blixard restore /mnt/backups/monday",
        "--data-dir /srv/drill restore --paused /mnt/backups/monday",
        "--data-dir /srv/copy restore --paused /srv/copy",
    ),
)
def restore(
    ctx: Context,
    source: Annotated[Path, argument(metavar="BACKUP", help="Directory created by `blixard backup`.")],
    pins_sandboxes: Annotated[
        bool,
        option("--pin-sandboxes", help="Make each sandbox wait for its worker, which may have newer files."),
    ] = False,
    is_paused: Annotated[
        bool, option("--paused", help="Start, send and delete nothing until `blixard store resume`.")
    ] = False,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    from blixard.core.storage.recovery.backup import (
        DATABASE,
        count_encrypted,
        list_blob_references,
        read_repeats,
        restore_backup,
    )
    from blixard.core.storage.sealing import KEY_FILE
    from blixard.core.storage.sqlite.existing import MANIFEST

    settings = _local_settings(invocation)
    data_dir = settings.storage.data_dir.expanduser().absolute()
    database = data_dir / DATABASE
    if is_paused and source.resolve() == data_dir.resolve() and not (source / MANIFEST).exists():
        jobs = _pause_in_place(data_dir, pins_sandboxes=pins_sandboxes)
        blobs = len(list_blob_references(database))
        age = None
    else:
        manifest = invocation.run(restore_backup(source, data_dir, pins_sandboxes=pins_sandboxes, is_paused=is_paused))
        jobs = manifest.jobs
        blobs = len(manifest.blobs)
        age = max(0, round(time.time() - manifest.made_at / 1e6))
    repeats = read_repeats(database)
    if invocation.is_remote:
        note("warning: server.url is set, so other commands act on that server; for this store, set BLIXARD_SERVER=''")
    if not (settings.secrets.key or settings.secrets.key_file or (data_dir / KEY_FILE).exists()):
        _warn_missing_key(data_dir, count_encrypted(database))
    if as_json:
        contents = {"data_dir": str(data_dir), "jobs": jobs, "blobs": blobs, "backup_age_seconds": age}
        print_json(contents | msgspec.structs.asdict(repeats))
        return 0
    print_line(f"{data_dir}: {plural(jobs, 'job')}, {plural(blobs, 'blob')}")
    if not invocation.quiet:
        _print_repeats(repeats, age)
        command = f"blixard --data-dir {data_dir}"
        note(f"next: {command} serve")
        note(f"  or, for a cluster: {command} cluster init --from {data_dir}")
        if repeats.paused:
            note(f"the store is paused; after your review, run: {command} store resume")
        else:
            note(f"to review first, or if the original still runs, pause it: {command} restore --paused {data_dir}")
    return 0


def _pause_in_place(data_dir: Path, *, pins_sandboxes: bool) -> int:
    """Pause a copied data directory, and return its number of jobs."""
    from blixard.core.cluster.directory import check_not_used
    from blixard.core.services.guards.store_id import SEED_FILE
    from blixard.core.storage.recovery.backup import pause_copy

    database, kind = find_database(data_dir)
    if kind == "node":
        raise ConfigError(
            f"{data_dir} belongs to a cluster node, which cannot be paused in place",
            hint=f"run `blixard --data-dir {data_dir} backup DIR`, and restore that backup with --paused",
        )
    check_not_used(data_dir)
    _check_links(database)
    jobs = pause_copy(database, pins_sandboxes=pins_sandboxes)
    (data_dir / SEED_FILE).unlink(missing_ok=True)  # A disk snapshot has its original's ID.
    return jobs


def _check_links(database: Path) -> None:
    """Refuse a database that a copy may share with its original, and warn of such directories."""
    if database.is_symlink() or database.stat().st_nlink > 1:
        raise ConfigError(
            f"{database} is a link, so this could pause the original too",
            hint=f"run `blixard --data-dir {database.parent} backup DIR`, and restore that backup with --paused",
        )
    for path in map(database.with_name, ("blobs", "logs", "boxes")):
        if path.is_symlink():
            note(
                f"warning: {path} is a link to {path.resolve()}; if the original uses that directory, replace the link "
                "with a copy, or each store will delete the other's files"
            )


def _print_repeats(repeats: Repeats, age: int | None) -> None:
    subject = "this copy" if age is None else f"the backup is {format_duration(age)} old, and"
    note(f"{subject} lacks all later changes:")
    jobs = f"{plural(repeats.unfinished_jobs, 'unfinished job')} ({repeats.at_most_once_jobs:,} with at_most_once)"
    note(f"  {jobs} may run again, even if finished or cancelled since")
    for job in repeats.at_most_once[:MAX_PRINTED]:
        note(f"    at_most_once: {job.id} in namespace {job.namespace}")
    if repeats.at_most_once_jobs > MAX_PRINTED:
        note(f"    and {repeats.at_most_once_jobs - MAX_PRINTED:,} more, which --json lists")
    note(f"  {plural(repeats.schedules, 'schedule')} and {plural(repeats.webhooks, 'webhook')} may fire again")
    note(f"  {plural(repeats.valid_tokens, 'valid token')} will be accepted, even if revoked since")


def _warn_missing_key(data_dir: Path, sealed: dict[str, int]) -> None:
    """Report what is unusable until the encryption key is copied, and how to recreate each item."""
    if not sealed:
        return
    kinds = " and ".join(f"{kind} ({count})" for kind, count in sealed.items())
    note(
        f"the encryption key for the restored {kinds} is not part of a backup: "
        f"copy secret.key from the old data directory into {data_dir},"
    )
    note("  or, if the key is lost, recreate each of them:")
    for kind in sealed:
        note(f"  {_RECREATE_COMMANDS[kind]}")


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
    settings = _local_settings(invocation)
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


@app.command(
    help="Shrink the database of a stopped server or cluster node to the data that it holds. A database created before "
    "release 0.5 needs this once; afterward it shrinks by itself when jobs are deleted.\n\n"
    "The remaining data must fit once more on its disk, and once in the temporary directory (TMPDIR).",
    epilog=examples("compact", "--data-dir /var/lib/blixard compact"),
)
def compact(ctx: Context, as_json: Json = False) -> int:
    from blixard.core.cluster.directory import check_not_used
    from blixard.core.storage.recovery.compaction import compact_database

    data_dir = _local_settings(ctx.obj).storage.data_dir
    database, _ = find_database(data_dir)
    check_not_used(data_dir)
    if not (as_json or ctx.obj.quiet):
        note(f"compacting {database}")
    sizes = compact_database(database)
    if as_json:
        print_json(sizes)
    else:
        print_line(f"compacted from {format_size(sizes.bytes_before)} to {format_size(sizes.bytes_after)}")
    return 0


def _print_next_step(verdict: VerifyResult) -> None:
    """Explain how to recover from a corrupt backup or database. Other corruption affects only the item itself."""
    from blixard.core.storage.recovery.backup import recovery_hint

    place = Path(verdict.place)
    if verdict.kind == "backup" and any("when the backup was made" not in problem for problem in verdict.problems):
        note(f"next: {recovery_hint(place)}")
    elif verdict.kind in {"machine", "node"} and str(find_database(place)[0]) in "\n".join(verdict.problems):
        other = "restore a backup" if verdict.kind == "machine" else "replace this node with a new one"
        note(f"next: {other}, or stop all processes that use this directory and copy the intact data:")
        note(f"  blixard --data-dir {place} verify --rescue NEW")


def _rescue(invocation: Invocation, settings: Settings, places: list[Path], target: Path, *, as_json: bool) -> int:
    from blixard.core.storage.recovery.rescue import rescue

    if len(places) > 1:
        raise InvalidRequest("--rescue takes one data directory", field="--rescue")
    database, _ = find_database(places[0])
    blobs = _open_blobs(places[0], settings)
    result = invocation.run(rescue(database, blobs, places[0], target.absolute()))
    if as_json:
        print_json({"data_dir": str(target), "jobs": result.jobs, "blobs": result.blobs, "lost": result.lost})
    else:
        print_line(f"{target}: {plural(result.jobs, 'job')}, {plural(result.blobs, 'blob')}")
        for loss in result.lost:
            print_line(f"  {loss}")
    return 1 if result.lost else 0


def _open_blobs(data_dir: Path, settings: Settings) -> BlobStore:
    from blixard.core.services.guards.blob_location import check_url_not_missing
    from blixard.infrastructure import open_store_blobs

    check_url_not_missing(data_dir, settings.storage.blob_url)
    return open_store_blobs(data_dir, settings.storage.blob_url)


def _summarize(problems: list[str]) -> str:
    return plural(len(problems), "problem") if problems else "in order"


def _local_settings(invocation: Invocation) -> Settings:
    if invocation.overrides.get("server.url"):
        raise InvalidRequest(
            "--server cannot be used with this command, which works only on the local host", field="--server"
        )
    return invocation.config.settings


def find_database(data_dir: Path) -> tuple[Path, str]:
    """Return a data directory's database file and its type, ``machine`` or ``node``.

    Raises ``ConfigError`` if it never had one, and ``StoreUnavailable`` if the file has been lost.
    """
    from blixard.core.cluster.identity import STORE_NAME, load_identity
    from blixard.core.storage.sqlite.existing import check_not_lost
    from blixard.core.storage.sqlite.file_guard import check_wal_belongs

    if load_identity(data_dir) is not None:
        path, kind = data_dir / STORE_NAME / "state_machine" / "db" / "hiqlite.db", "node"
    else:
        path, kind = data_dir / "blixard.db", "machine"
        check_not_lost(path)
        check_wal_belongs(path)
    if not path.is_file():
        raise ConfigError(f"{data_dir} has no Blixard database", hint="specify a data directory with --data-dir")
    return path, kind


async def _verify_all(places: list[Path], settings: Settings) -> list[VerifyResult]:
    verdicts = [await _verify(place, settings) for place in places]
    nodes = [find_database(place)[0] for place, verdict in zip(places, verdicts, strict=True) if verdict.kind == "node"]
    if len(nodes) > 1:
        verdicts.append(VerifyResult(", ".join(map(str, places)), "cluster", await asyncio.to_thread(_compare, nodes)))
    return verdicts


async def _verify(place: Path, settings: Settings) -> VerifyResult:
    from blixard.core.storage.files.logs import check_logs
    from blixard.core.storage.recovery.backup import (
        check_blob,
        check_database,
        check_outputs,
        list_blob_references,
        verify_backup,
    )
    from blixard.core.storage.sqlite.existing import MANIFEST
    from blixard.core.storage.sqlite.lost_wal import LOSS, REMEDY, has_lost_writes
    from blixard.core.storage.sqlite.wal import check_wal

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
    blobs = _open_blobs(place, settings)
    try:
        digests = await asyncio.to_thread(list_blob_references, path)
    except StoreDamaged:  # already reported by check_database
        digests = []
        problems.append("the blobs were not checked: the blob index is on a corrupt page")
    for digest in digests:
        if fault := await check_blob(blobs, digest):
            problems.append(fault)
    problems += await asyncio.to_thread(lambda: list(check_logs(place / "logs")))
    if has_lost_writes(path):
        problems.append(f"{LOSS}; {REMEDY}")
    problems += await asyncio.to_thread(_check_keys, place, path, settings)
    return VerifyResult(str(place), kind, problems)


def _check_keys(data_dir: Path, database: Path, settings: Settings) -> list[str]:
    from blixard.config.recorded import RECORD_NAME, has_external_key, read_recorded
    from blixard.core.services.guards.keys import REMEDY, describe_missing_keys, find_missing_keys
    from blixard.core.storage.recovery.key_check import count_sealed
    from blixard.core.storage.sealing import KEY_FILE
    from blixard.infrastructure import ProductionInfrastructureFactory

    if read_recorded(data_dir).has_external_key and not has_external_key(settings):
        note("the encryption key was not checked: set the server's secrets.key or secrets.key_file for this command")
        return []
    storage = settings.storage.model_copy(update={"data_dir": data_dir})
    keys = ProductionInfrastructureFactory(settings.model_copy(update={"storage": storage})).create_key_source()
    missing = find_missing_keys(count_sealed(database), keys)
    if not missing:
        return []
    problem = f"{describe_missing_keys(missing)}; {REMEDY}"
    if has_external_key(settings) or (data_dir / KEY_FILE).exists() or (data_dir / RECORD_NAME).exists():
        return [problem]
    note(problem)  # After a restore or an upgrade, nothing says whether the server has its key in a setting.
    return []


def _compare(databases: list[Path]) -> list[str]:
    from blixard.core.storage.recovery.backup import COMMITS
    from blixard.core.storage.recovery.table_digests import digest_at_same_commit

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
