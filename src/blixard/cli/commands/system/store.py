"""`blixard store`: put a restored or moved store into service."""

from __future__ import annotations

import sys
from typing import Annotated

from blixard.cli.output import print_result, prompt
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, examples, option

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


@group.command(
    help="Make this store the owner of storage.blob_url after a restore, move or rollback. Only the owner deletes "
    "blobs there, and it deletes all that it does not reference. Never run this on a copy that shares the URL with "
    "its original. In a terminal, it requires confirmation. It also takes over a blobs/ or logs/ directory that is a "
    "symbolic link or a mount point. Otherwise, it does nothing.",
    epilog=examples("store takeover", "--data-dir /srv/blixard store takeover --yes"),
)
def takeover(
    ctx: Context,
    yes: Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> int:
    question = "Any other store with the same storage.blob_url or linked directory will lose files. Take over? [y/N]"
    if not yes and sys.stdin.isatty() and sys.stderr.isatty() and prompt(question) not in {"y", "yes"}:
        return 1
    reply = ctx.obj.call(lambda client: client.store.takeover())
    text = f"this store ({reply.owner}) now owns its blobs and logs"
    print_result(reply, text if reply.owner else "nothing to take over: storage.blob_url is not set", as_json=as_json)
    return 0
