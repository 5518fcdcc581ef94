"""`blixard dashboard`."""

from __future__ import annotations

from blixard.cli.output import print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, examples
from blixard.errors import ConfigError

app = CommandGroup()


@app.command(
    help="Print a link that signs you in to the dashboard of your own server. The link works once, within 12 hours.\n\n"
    "Run the command on the server's host, as its user or as root. Everyone else logs in with a token.",
    epilog=examples("dashboard", "--data-dir /srv/blixard dashboard"),
)
def dashboard(ctx: Context, as_json: Json = False) -> int:
    invocation = ctx.obj
    if not invocation.is_served:
        raise ConfigError(
            f"no server is running for {invocation.config.settings.storage.data_dir}",
            hint="start one with `blixard serve`, or name a running one with --data-dir or --server",
        )
    link = invocation.call(lambda client: client.create_sign_in_link())
    print_result(link, link.url, as_json=as_json)
    return 0
