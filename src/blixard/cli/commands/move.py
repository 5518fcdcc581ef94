"""`blixard move`: move waiting jobs to another queue."""

from __future__ import annotations

from typing import Annotated

from blixard.cli import bulk
from blixard.cli.parsing.completion import complete_queues
from blixard.cli.parsing.grammar import CommandGroup, Context, examples, expand_struct, option
from blixard.errors import InvalidRequest
from blixard.protocol.bulk import BulkAction

app = CommandGroup()


@app.command(
    help="Move the waiting jobs that match the filters to another queue. They keep their ids, start times and "
    "dependencies. Running jobs and later submissions are not moved. In a terminal, moving more than 10 jobs requires "
    "confirmation.",
    epilog=examples("move --queue mail --to backlog", "move --name report --to slow --dry-run"),
    filters=bulk.FILTERS,
)
@expand_struct("selection", bulk.BulkOptions)
def move(
    ctx: Context,
    *,
    to_queue: Annotated[
        str,
        option("--to", metavar="QUEUE", help="The new queue. It need not exist yet.", autocompletion=complete_queues),
    ],
    selection: bulk.BulkOptions,
) -> int:
    if not selection.has_filter:
        raise InvalidRequest(
            "no jobs selected to move",
            hint="pass a filter: blixard move --queue OLD --to NEW (--all selects every waiting job)",
        )
    return bulk.apply_by_filter(ctx.obj, BulkAction.MOVE, selection, to_queue=to_queue)
