"""`blixard config show`."""

from __future__ import annotations

import tomllib
from itertools import groupby
from typing import Annotated

import msgspec
lazy import apsw

from blixard.cli.output import note, print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, examples, option
from blixard.config import SettingSource, describe_sources
from blixard.config.app_config import show_recorded_periods
from blixard.config.locations import OWN_FILE
from blixard.config.recorded import list_unset_retentions
from blixard.config.settings import Settings
from blixard.errors import BlixardError
from blixard.system.platforms import IS_WINDOWS
lazy from blixard.cli.local_store import find_database
lazy from blixard.core.services.retention import FACT, PruningRecord, inherit_periods
lazy from blixard.core.storage.sqlite.existing import read_table

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Show settings and their sources.")
app.add_group(group, "config")


class ShownSetting(msgspec.Struct, frozen=True):
    """One setting in the output of `config show --json`."""

    key: str
    value: object
    source: str


@group.command(
    help="Print the effective settings as TOML; secrets are masked.",
    epilog=examples("config show", "config show --sources", "config show --json"),
)
def show(
    ctx: Context,
    sources: Annotated[bool, option("--sources", help="Show the source of each value.")] = False,
    as_json: Annotated[bool, option("--json", help="Print each setting's key, value and source as JSON.")] = False,
) -> int:
    invocation = ctx.obj
    settings = describe_sources(invocation.config)
    if not (invocation.is_remote or IS_WINDOWS):
        settings = show_recorded_periods(settings, _read_recorded_periods(invocation.config.settings))
    if sources:
        for name in invocation.config.skipped:
            note(
                f"{name} is ignored: it belongs to another program or has no settings; settings in {OWN_FILE} always "
                "apply"
            )
    print_result(
        [ShownSetting(item.key, _parse_value(item), item.source) for item in settings],
        _format_toml(settings, with_sources=sources),
        as_json=as_json,
    )
    return 0


def _read_recorded_periods(settings: Settings) -> dict[str, float]:
    """Return what applies instead of the unset retention periods, or nothing if there is no readable store."""
    storage = settings.storage
    try:
        facts = {
            row["name"]: str(row["value"]) for row in read_table(find_database(storage.data_dir)[0], "store_facts")
        }
        record = msgspec.json.decode(facts[FACT], type=PruningRecord) if FACT in facts else None
        return inherit_periods(list_unset_retentions(settings), record, storage.data_dir)
    except BlixardError, OSError, apsw.Error:
        return {}


def _parse_value(setting: SettingSource) -> object:
    return tomllib.loads(f"value = {setting.value}")["value"]


def _format_toml(settings: list[SettingSource], *, with_sources: bool) -> str:
    blocks = []
    for section, items in groupby(settings, key=lambda item: item.key.partition(".")[0]):
        lines = [(f"{item.key.partition('.')[2]} = {item.value}", item.source) for item in items]
        width = max(len(line) for line, _ in lines)
        shown = [f"{line:<{width}}  # {source}" if with_sources else line for line, source in lines]
        blocks.append("\n".join([f"[{section}]", *shown]))
    return "\n\n".join(blocks)
