"""`blixard compact`: shrink the database of a stopped server."""

from __future__ import annotations

from blixard.cli.local_store import find_database, get_local_settings, require_named_directory
from blixard.cli.output import note, print_json, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, examples
from blixard.domain.text.quantities import format_size
lazy from blixard.core.cluster.directory import check_not_used
lazy from blixard.core.storage.recovery.compaction import compact_database

app = CommandGroup()


@app.command(
    help="Shrink the database of a stopped server or cluster node to the data that it holds. A database normally "
    "shrinks by itself when jobs are deleted. One from an earlier release may need this once; see "
    "docs/how-to/upgrade.md.\n\n"
    "The remaining data must fit once more on its disk, and once in the temporary directory (TMPDIR).",
    epilog=examples("compact", "--data-dir /var/lib/blixard compact"),
)
def compact(ctx: Context, as_json: Json = False) -> int:
    data_dir = get_local_settings(ctx.obj).storage.data_dir
    require_named_directory(ctx.obj)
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
