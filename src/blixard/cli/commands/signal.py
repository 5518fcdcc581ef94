"""`blixard signal`."""

from __future__ import annotations

from typing import Annotated

import msgspec

from blixard.cli.output import print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.job_ids import Id, resolve_id
from blixard.client.async_client import AsyncClient
from blixard.domain.values.json_depth import check_depth
from blixard.protocol.jobs import SignalRequest

app = CommandGroup()


@app.command(
    help="Send a signal to a job, which receives it with `current_job().wait_for(NAME)`. Signals are stored, so you "
    "can send one before the job waits for it.",
    epilog=examples(
        "signal last approved",
        'signal job_01jd… approved \'{"by": "Ada"}\'',
        "signal --idempotency-key day-1 last tick 3",
    ),
)
def signal(
    ctx: Context,
    job_id: Id,
    name: Annotated[str, argument(metavar="NAME", help="Name of the signal.")],
    value: Annotated[
        str | None, argument(metavar="[VALUE]", help="JSON value; invalid JSON is sent as a string. Default: null.")
    ] = None,
    key: Annotated[
        str | None,
        option(
            "--idempotency-key",
            "--key",
            metavar="KEY",
            help="Idempotency key. Sending the same key again has no effect.",
        ),
    ] = None,
    as_json: Json = False,
) -> int:
    request = SignalRequest(name=name, value=_parse_value(value), key=key)

    async def run_with_client(client: AsyncClient) -> int:
        reply = await client.signal(await resolve_id(client, job_id), request)
        print_result(reply, f"{reply.id}\t{'signalled' if reply.is_new else 'already signalled'}", as_json=as_json)
        return 0

    return ctx.obj.call(run_with_client)


def _parse_value(value: str | None) -> msgspec.Raw:
    if value is None:
        return msgspec.Raw(b"null")
    check_depth("the value", value.encode(errors="replace"), "value")
    try:
        return msgspec.Raw(msgspec.json.encode(msgspec.json.decode(value)))
    except msgspec.DecodeError, UnicodeEncodeError:
        return msgspec.Raw(msgspec.json.encode(value))
