"""`blixard backup`, also available under `blixard cluster`."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Annotated

from blixard import __version__
from blixard.cli.error_report import report
from blixard.cli.local_store import MAX_PRINTED, find_database, get_local_settings, open_blobs, require_named_directory
from blixard.cli.output import note, print_json, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.text.quantities import plural
from blixard.errors import ConfigError
from blixard.system.local_paths import check_not_on_host
lazy from blixard.config.recorded import has_external_key, read_recorded
lazy from blixard.config.settings import Settings
lazy from blixard.core.cluster.store_lookup import check_store_id, find_store_id
lazy from blixard.core.services.clock import SystemClock
lazy from blixard.core.storage.recovery.backup import BackupManifest, make_backup
lazy from blixard.core.storage.recovery.backup_records import LAST_BACKUP, write_record
lazy from blixard.core.storage.recovery.key_check import count_sealed
lazy from blixard.core.storage.recovery.rotation import add_backup
lazy from blixard.core.storage.sealing import KeyRing
lazy from blixard.infrastructure import ProductionInfrastructureFactory
lazy from blixard.sandboxes.backup import save_sandboxes
lazy from blixard.sandboxes.copies import WorkingCopies
lazy from blixard.sandboxes.records import SandboxRecord

app = CommandGroup()
BACKUP_HELP = (
    "Back up a consistent snapshot of the database to a new directory, with its blobs, the jobs' input and output, and "
    "local sandboxes. The server and sandboxes keep running. In a cluster, run this on one node. Settings, "
    "certificates and the encryption key for secrets are not included."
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
            "made there. They share unchanged files.",
        ),
    ] = None,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj

    check_not_on_host(target)
    settings = get_local_settings(invocation)
    require_named_directory(invocation)
    data_dir = settings.storage.data_dir
    check_store_id(data_dir, settings.storage.id)
    database, kind = find_database(data_dir)
    try:
        blobs = open_blobs(data_dir, settings)
    except ConfigError as error:
        if settings.storage.blob_url:  # An invalid URL is a usage error.
            raise
        report(error, invocation)
        return 1  # as for any other backup whose blobs are missing
    now = SystemClock().now()
    load_keys = functools.partial(_load_keys, settings, database)
    save = functools.partial(save_sandboxes, data_dir / "boxes", load_keys) if kind == "machine" else None
    make = functools.partial(
        make_backup, database, blobs, now=now, version=__version__, logs=data_dir / "logs", save_sandboxes=save
    )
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
    if result.is_complete and not write_record(data_dir / LAST_BACKUP, now):
        note(f"{data_dir} cannot be written, so the metrics will not show this backup")
    if as_json:
        counts = {"jobs": result.jobs, "blobs": len(result.blobs), "sandboxes": result.sandboxes}
        gaps = {"missing": result.missing, "unsaved": result.unsaved}
        print_json({"backup": str(target), **counts, **gaps, "commit": result.commit, "deleted": deleted})
    else:
        _print_result(target, result, deleted)
    return 0 if result.is_complete else 1


def _print_result(target: Path, result: BackupManifest, deleted: list[str]) -> None:
    sandboxes = f", {plural(result.sandboxes, 'sandbox', 'sandboxes')}" if result.sandboxes else ""
    print_line(f"{target}: {plural(result.jobs, 'job')}, {plural(len(result.blobs), 'blob')}{sandboxes}")
    for name in deleted:
        print_line(f"deleted {name}")
    for problem in result.unsaved[:MAX_PRINTED]:
        note(problem)
    for digest in result.missing[:MAX_PRINTED]:
        note(f"blob {digest} is missing locally and was not backed up; in a cluster, it may exist on another node")


def _load_keys(settings: Settings, database: Path) -> KeyRing:
    """Return the server's keys. Any other would encrypt files that its operator could not restore."""
    keys = ProductionInfrastructureFactory(settings).create_key_source()
    known, used = set(keys.read_ids()), count_sealed(database)
    is_unset = read_recorded(settings.storage.data_dir).has_external_key and not has_external_key(settings)
    if is_unset or not known or (used and known.isdisjoint(used)):
        raise ConfigError(
            "this command lacks the server's encryption key",
            hint="set the server's secrets.key or secrets.key_file for it, or put secret.key back",
        )
    return keys.ring(create=False)


def find_sandboxes(data_dir: Path) -> list[SandboxRecord]:
    """Return the sandboxes of the host itself. They are not copied into a cluster."""
    return [record for record in WorkingCopies(data_dir / "boxes").list_all() if record.ended_at is None]
