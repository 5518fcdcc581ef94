"""`blixard uninstall`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

from blixard.cli.empty_values import find_empty_config
from blixard.cli.output import note, print_json, print_line, print_table, prompt
from blixard.cli.parsing.grammar import CommandGroup, Context, examples, option
from blixard.domain.text.quantities import format_size, plural
from blixard.errors import InvalidRequest, StoreUnavailable
from blixard.system.installation import uninstall_command
from blixard.system.platforms import IS_WINDOWS, require_unix

if not IS_WINDOWS:
    from blixard.cli.local_data import LocalData, check_unused, find_local_data, remove

app = CommandGroup()


@app.command(
    help="List Blixard's data on this host, with sizes, and delete it after confirmation: the data directory, VM "
    "images, cluster build files and your settings.\n\n"
    "Nothing is deleted while a server, worker or other process is using the data directory, or from a directory that "
    "contains unrelated files. Use --data-dir to select another data directory. Objects in external stores such as S3 "
    "are kept. To remove Blixard itself, follow the last line of the output.",
    epilog=examples("uninstall --dry-run", "uninstall --yes", "--data-dir ./data uninstall"),
)
def uninstall(
    ctx: Context,
    yes: Annotated[bool, option("--yes", "-y", help="Skip the confirmation prompt.")] = False,
    dry_run: Annotated[bool, option("--dry-run", help="Show what would be deleted, without deleting it.")] = False,
    as_json: Annotated[bool, option("--json", help="Print JSON. Requires --yes or --dry-run.")] = False,
) -> int:
    require_unix("`blixard uninstall`", "a client stores only ~/.config/blixard: delete it, and uninstall the package")
    if (empty := find_empty_config(ctx.obj)) and not ctx.obj.overrides.get("storage.data_dir"):
        raise InvalidRequest(
            f"{empty} is empty, so this could delete the wrong data directory",
            field=empty,
            hint=f"name the file, add --data-dir, or leave {empty} unset",
        )
    locations = find_local_data(ctx.obj)
    removable = [location for location in locations if not location.strangers]
    if not as_json:
        _show(locations)
    if not dry_run and removable:
        for location in removable:
            if (path := Path(location.path)).is_dir():
                check_unused(path)
        if not yes and not _confirm(as_json=as_json):
            note("nothing was removed")
            return 1
        _remove_all(removable)
    if as_json:
        print_json({"removed": not dry_run, "places": locations})
    else:
        if not dry_run:
            note("removed" if removable else "nothing was removed")
        note(f"to uninstall Blixard itself: {uninstall_command()}")
    return 0 if dry_run or removable == locations else 1


def _show(locations: list[LocalData]) -> None:
    if not locations:
        print_line("no Blixard data found on this host")
        return
    print_table(("PATH", "SIZE", "CONTENTS"), [(each.path, format_size(each.bytes), each.what) for each in locations])
    for location in locations:
        if location.unfinished_jobs:
            note(f"{location.path} has {plural(location.unfinished_jobs, 'unfinished job')}")
        if location.strangers:
            names = ", ".join(location.strangers[:5])
            note(f"{location.path} is kept because it contains unrelated files: {names}; move them elsewhere first")


def _confirm(*, as_json: bool) -> bool:
    if as_json or not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise InvalidRequest(
            "cannot ask for confirmation: no terminal", field="--yes", hint="add --yes to remove it, or --dry-run"
        )
    return prompt("Permanently delete this data? [y/N]") in {"y", "yes"}


def _remove_all(locations: list[LocalData]) -> None:
    for location in locations:
        try:
            remove(location)
        except OSError as error:
            raise StoreUnavailable(
                f"{error.filename or location.path} cannot be removed: {error.strerror or error}",
                hint="delete it as the owning user, then rerun this command",
            ) from error
