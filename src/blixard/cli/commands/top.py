"""`blixard top`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Annotated

lazy from rich.console import Console
lazy from rich.live import Live
lazy from rich.text import Text

from blixard.cli.interrupts import catch_signals
from blixard.cli.output import print_json, print_line, rich_text
from blixard.cli.parsing.grammar import CommandGroup, Context, examples, option
from blixard.cli.parsing.quantities import parse_seconds
from blixard.cli.views.overview import Line, fetch_overview, render_overview
from blixard.client.async_client import AsyncClient
from blixard.errors import InvalidRequest, ServerUnreachable, Unavailable
lazy from blixard.cli.console import handle_signals, read_input, unbuffered_keys

app = CommandGroup()
PLAIN_WIDTH, PLAIN_HEIGHT = 1_000, 60
"""Output size when there is no terminal."""
MIN_INTERVAL = 0.2


@app.command(
    help="Show a live overview of queues, running jobs and recent failures. Press `q` or Ctrl-C to quit.\n\n"
    "Outside a terminal, the overview is printed once.",
    epilog=examples("top", "top --interval 10s", "top --once", "top --json"),
)
def top(
    ctx: Context,
    once: Annotated[bool, option("--once", help="Print the overview once and exit.")] = False,
    interval: Annotated[str, option(metavar="TIME", help="Refresh interval: 500ms, 2s, 1m.")] = "2s",
    as_json: Annotated[bool, option("--json", help="Print the overview once as JSON.")] = False,
) -> int:
    invocation = ctx.obj
    seconds = parse_seconds(interval, "--interval")
    if seconds < MIN_INTERVAL:
        raise InvalidRequest(f"--interval must be at least {MIN_INTERVAL:g} s, not {seconds:g} s", field="--interval")
    if not as_json and not once and sys.stdin.isatty() and sys.stdout.isatty():
        invocation.call(lambda client: _watch(client, seconds))
        return 0
    overview = invocation.call(fetch_overview)
    if as_json:
        print_json(overview)
        return 0
    width = os.get_terminal_size(sys.stdout.fileno()).columns if sys.stdout.isatty() else PLAIN_WIDTH
    for text, _ in render_overview(overview, width or PLAIN_WIDTH, PLAIN_HEIGHT):
        print_line(text)
    return 0


async def _watch(client: AsyncClient, interval: float) -> None:
    """Redraw until the user quits, retrying while the server is unreachable."""
    console = Console(highlight=False, no_color=bool(os.environ.get("NO_COLOR")) or None)
    overview = await fetch_overview(client)
    alert: list[Line] = []
    with catch_signals() as interrupt, _read_keystrokes() as (ended, resized):
        stop = asyncio.create_task(interrupt.wait(), name="top: interrupt")
        with Live(console=console, screen=True, auto_refresh=False) as live:
            while not (ended.is_set() or stop.done()):
                resized.clear()
                lines = alert + render_overview(overview, console.width, console.height - len(alert))
                text = Text("\n", no_wrap=True).join(rich_text(line, style) for line, style in lines)
                live.update(text, refresh=True)
                waits = [asyncio.create_task(event.wait()) for event in (ended, resized)]
                await asyncio.wait({stop, *waits}, timeout=interval, return_when=asyncio.FIRST_COMPLETED)
                for wait in waits:
                    wait.cancel()
                if ended.is_set() or stop.done() or resized.is_set():
                    continue
                fetch = asyncio.create_task(fetch_overview(client), name="top: look")
                quitting = asyncio.create_task(ended.wait(), name="top: leave")
                await asyncio.wait({fetch, stop, quitting}, return_when=asyncio.FIRST_COMPLETED)
                quitting.cancel()
                if not fetch.done():
                    fetch.cancel()
                    continue
                try:
                    overview, alert = fetch.result(), []
                except (Unavailable, ServerUnreachable) as error:
                    alert = [(f"as of {overview.at.astimezone():%H:%M:%S}: {error.message}"[: console.width], "red")]
        stop.cancel()


@contextlib.contextmanager
def _read_keystrokes() -> Iterator[tuple[asyncio.Event, asyncio.Event]]:
    """Read keystrokes without echo, and yield two events: one set by `q` and one by a window resize."""
    terminal, ended, resized = sys.stdin.fileno(), asyncio.Event(), asyncio.Event()

    async def read() -> None:
        while (typed := await read_input(terminal, 64)) and b"q" not in typed.lower():
            pass
        ended.set()

    with unbuffered_keys(terminal, is_raw=False), handle_signals(["SIGWINCH"], lambda _: resized.set()):
        reading = asyncio.create_task(read(), name="top: read keys")
        try:
            yield ended, resized
        finally:
            reading.cancel()
