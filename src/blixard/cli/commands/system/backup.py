"""`blixard backup`, also available under `blixard cluster`."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from blixard import __version__
from blixard.cli.error_report import report
from blixard.cli.local_store import MAX_PRINTED, find_database, get_local_settings, open_blobs, require_named_directory
from blixard.cli.output import note, print_json, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.text.quantities import plural
from blixard.errors import ConfigError
from blixard.local_paths import check_not_on_host

if TYPE_CHECKING:
    from blixard.sandboxes.records import SandboxRecord

app = CommandGroup()
BACKUP_HELP = (
    "Back up a consistent snapshot of the database, with its blobs and stored job input, to a new directory. The "
    "server keeps running. In a cluster, run this on one node. Job output, local sandboxes, certificates and the "
    "encryption key for secrets are not included."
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

    check_not_on_host(target)
    settings = get_local_settings(invocation)
    require_named_directory(invocation)
    check_store_id(settings.storage.data_dir, settings.storage.id)
    database, _ = find_database(settings.storage.data_dir)
    try:
        blobs = open_blobs(settings.storage.data_dir, settings)
    except ConfigError as error:
        if settings.storage.blob_url:  # An invalid URL is a usage error.
            raise
        report(error, invocation)
        return 1  # as for any other backup whose blobs are missing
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
