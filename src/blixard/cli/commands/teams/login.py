"""`blixard login` and `logout`."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import hashlib
import os
import socket
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.cli.output import note, print_line, print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples
from blixard.client.async_client import AsyncClient
from blixard.config.logins import logins_file, read_logins, split_addresses
from blixard.core.services.teams.tokens import new_secret
from blixard.errors import BlixardError, ConfigError, InvalidRequest, Unauthenticated
from blixard.protocol.sign_ins import SignInState
from blixard.system.filesystem import write_private

app = CommandGroup()
POLL_SECONDS = 2.0
Server = Annotated[str | None, argument(metavar="URL", help="Server URL. Default: the configured server.")]


@app.command(
    help="Log in to a server. The command prints a URL and a code. Open the URL on any device, sign in, and confirm "
    "that the code matches.\n\n"
    "Later commands use this login, which is valid for 7 days.",
    epilog=examples("login https://blixard.example.org:3020", "login"),
)
def login(ctx: Context, server: Server = None, as_json: Json = False) -> int:
    invocation, urls = ctx.obj, _server_urls(ctx, server)
    secret = new_secret()
    digest = hashlib.sha256(secret.encode()).hexdigest()

    async def wait(client: AsyncClient) -> SignInState:
        pending = await client.begin_sign_in(digest, _client_name())
        note(f"open {split_addresses(urls)[0]}/{pending.page}\nand confirm the code {pending.code}")
        while (state := await client.sign_in_state(digest)) is SignInState.WAITING:  # noqa: ASYNC110 -- remote state
            await asyncio.sleep(POLL_SECONDS)
        return state

    if invocation.call(wait) is not SignInState.CONFIRMED:
        raise Unauthenticated("the login was denied or timed out", hint="run `blixard login` again")
    _save_logins(dict.fromkeys(split_addresses(urls), secret))
    invocation.override("server.token", secret)
    found = invocation.call(lambda client: client.whoami())
    print_result(found, f"{found.name}\t{urls}", as_json=as_json)
    if not invocation.quiet and server is not None:
        note(f"to use this server, pass `--server {server}` or run `export BLIXARD_SERVER={server}`")
    return 0


@app.command(
    help="Log out of a server and delete the saved login.",
    epilog=examples("logout https://blixard.example.org:3020", "logout"),
)
def logout(ctx: Context, server: Server = None) -> int:
    invocation, urls = ctx.obj, _server_urls(ctx, server)
    known = read_logins(os.environ)
    token = known.get(split_addresses(urls)[0])
    if token is None:
        raise InvalidRequest(f"not logged in to {urls}", field="server", hint="log in with `blixard login`")
    _save_logins(dict.fromkeys((url for url, saved in known.items() if saved == token), ""))
    invocation.override("server.token", token)
    with contextlib.suppress(Unauthenticated):  # The login has already expired.
        try:
            invocation.call(lambda client: client.sign_out())
        except BlixardError as error:
            note(f"the saved login was deleted, but the server did not revoke it: {error.message}")
            raise
    print_line(f"{urls}\tlogged out")
    return 0


def _server_urls(ctx: Context, server: str | None) -> str:
    """Return the server's URLs from the argument or the configuration."""
    ctx.obj.acts_on_store = False
    if server is not None:
        ctx.obj.override("server.url", server)
    urls = ctx.obj.config.settings.server.url
    if not urls:
        raise InvalidRequest("no server is configured", field="server", hint="pass the server URL: `blixard login URL`")
    return urls


def _client_name() -> str:
    """Return the name that identifies this client on the confirmation page."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}"[:100]


def _save_logins(changed: dict[str, str]) -> None:
    """Save tokens by server URL. An empty token deletes the entry."""
    path = logins_file(os.environ)
    if path is None:
        raise ConfigError("cannot save the login without a home directory", hint="set HOME")
    known = {url: token for url, token in {**read_logins(os.environ), **changed}.items() if token}
    try:
        Path(path).parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_private(Path(path), msgspec.json.encode(known))
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror}", hint="check the directory's permissions"
        ) from None
