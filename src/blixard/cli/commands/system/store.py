"""`blixard store`: put a restored or moved store into service."""

from __future__ import annotations

import sys
from typing import Annotated

from blixard.cli.output import print_result, prompt
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, examples, option
from blixard.domain.text.quantities import plural

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Put a restored or moved store into service.")
app.add_group(group, "store")


@group.command(
    help="Resume a restored or copied store, in all namespaces. Jobs start, webhooks are sent, and each schedule "
    "applies its --missed policy. Queues, functions and schedules that were paused individually stay paused.",
    epilog=examples("store resume", "--data-dir /srv/blixard store resume", "store resume --release-sandboxes"),
)
def resume(
    ctx: Context,
    release_sandboxes: Annotated[
        bool, option("--release-sandboxes", help="Let sandboxes whose workers are lost resume from their last pause.")
    ] = False,
    as_json: Json = False,
) -> int:
    reply = ctx.obj.call(lambda client: client.store.resume(release_sandboxes=release_sandboxes))
    text = "resumed the store" if reply.was_paused else "the store is not paused"
    if release_sandboxes:
        text += f"; released {plural(reply.released_sandboxes, 'sandbox', 'sandboxes')}"
    print_result(reply, text, as_json=as_json)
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
