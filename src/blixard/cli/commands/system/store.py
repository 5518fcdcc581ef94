"""`blixard store`: put a restored or moved store into service."""

from __future__ import annotations

from blixard.cli.output import print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, examples

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Put a restored or moved store into service.")
app.add_group(group, "store")


@group.command(
    help="Resume a store that `blixard restore --paused` has paused, in all namespaces. Jobs start, webhooks are sent, "
    "and each schedule applies its --missed policy. Queues, functions and schedules that were paused individually "
    "stay paused.",
    epilog=examples("store resume", "--data-dir /srv/blixard store resume"),
)
def resume(ctx: Context, as_json: Json = False) -> int:
    reply = ctx.obj.call(lambda client: client.store.resume())
    print_result(reply, "resumed the store" if reply.was_paused else "the store is not paused", as_json=as_json)
    return 0
