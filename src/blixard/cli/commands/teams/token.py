"""`blixard token create | generate | list | revoke`."""

from __future__ import annotations

import contextlib
import datetime as dt
from pathlib import Path
from typing import Annotated

from blixard.cli.empty_values import find_empty_namespace
from blixard.cli.output import format_time, note, print_json, print_line, print_list
from blixard.cli.parsing.completion import complete_tokens
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.quantities import parse_seconds
from blixard.client.async_client import AsyncClient
from blixard.errors import InvalidRequest, TokenNotFound
from blixard.protocol.route import ROLE_SCOPES, AccessRole, Scope, role_of
from blixard.protocol.tokens import MAX_LISTED, CreateTokenRequest, E2bUse, TokenView
lazy from blixard.core.services.teams.tokens import new_secret
lazy from blixard.protocol.transport.token_file import read_token_file
lazy from blixard.system.filesystem import write_private

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Create, list and revoke access tokens.")
app.add_group(group, "token")


@group.command(
    help="Create and print a token. The token is shown only once, and only its hash is stored.\n\n"
    "Roles: viewer (read everything except secrets), editor (also submit, cancel and retry jobs, and grant them "
    "secrets), admin (full access to its namespace), owner (full access to the server), worker (claim jobs and report "
    "on them). An admin of the `default` namespace is an owner.",
    epilog=examples(
        "token create laptop --role editor",
        "token create farm --role worker --expires 30d",
        "token create agents --e2b",
    ),
)
def create(
    ctx: Context,
    name: Annotated[str, argument(metavar="NAME", help="Display name of the token.")],
    role: Annotated[
        AccessRole | None, option(metavar="ROLE", help="Role: viewer, editor, admin, owner or worker.")
    ] = None,
    scope: Annotated[
        list[Scope] | None,
        option(
            metavar="SCOPE", help="Scope to grant instead of a role: read, submit, worker, admin or owner. Repeatable."
        ),
    ] = None,
    expires: Annotated[str | None, option(metavar="TIME", help="How long the token is valid: 12h, 30d.")] = None,
    e2b: Annotated[bool, option("--e2b", help="Create an E2B API key, which works only on the E2B port.")] = False,
    as_json: Json = False,
) -> int:
    if role is None and e2b and not scope:
        role = AccessRole.EDITOR
    if (role is None) == (not scope):
        raise InvalidRequest(
            "either a role or scopes must be specified", field="role", hint=f"--role {' | '.join(AccessRole)}"
        )
    invocation = ctx.obj
    request = CreateTokenRequest(
        name=name,
        scopes=tuple(dict.fromkeys(scope or [])) if role is None else ROLE_SCOPES[role],
        expires_in=None if expires is None else parse_seconds(expires, "--expires"),
        e2b=e2b,
    )
    is_team_admin = Scope.ADMIN in request.scopes and Scope.OWNER not in request.scopes
    if is_team_admin and (empty := find_empty_namespace(invocation)):
        raise InvalidRequest(
            f"{empty} is empty, and an admin of the default namespace would own the server",
            field=empty,
            hint="name the namespace; for an owner of the server, that is `default`",
        )

    reply = invocation.call(lambda client: client.create_token(request))
    if as_json:
        print_json(reply)
        return 0
    print_line(reply.secret)
    if not invocation.quiet:
        until = format_time(reply.token.expires_at) if reply.token.expires_at else "the token is revoked"
        note(f"token {reply.token.id} ({_describe(reply.token)}), valid until {until}; it will not be shown again")
        note(
            "use it as E2B_API_KEY, with the addresses that `blixard serve --e2b PORT` prints"
            if e2b
            else "use it as BLIXARD_TOKEN, or as server.token in the configuration"
        )
    return 0


@group.command(
    help="Generate a secret for server.declared_tokens. No server or data directory is used, and the secret is valid "
    "only once a server declares it.",
    epilog=examples("token generate", "token generate --file owner.token --file worker.token"),
)
def generate(
    ctx: Context,
    file: Annotated[
        list[Path] | None,
        option(metavar="FILE", help="Write a secret to this file (mode 0600), unless it exists. Repeatable."),
    ] = None,
) -> int:
    if not file:
        print_line(new_secret())
    for path in file or ():
        if not path.name:
            raise InvalidRequest(f"{path} is a directory", field="--file")
        try:
            write_private(path, f"{new_secret()}\n".encode(), replace=False)
            result = "created"
        except FileExistsError:
            read_token_file(path)
            result = "kept the existing token in"
        except OSError as error:
            raise InvalidRequest(f"{path} cannot be written: {error.strerror}", field="--file") from error
        if not ctx.obj.quiet:
            note(f"{result} {path}")
    return 0


@group.command(
    name="list", help="List tokens, without their values.", epilog=examples("token list", "token list --json")
)
def list_tokens(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.tokens())
    now = dt.datetime.now(dt.UTC)
    print_list(
        found,
        ("ID", "NAME", "STATE", "ROLE", "EXPIRES", "LAST USED", "CREATED"),
        [_token_row(token, now) for token in found],
        as_json=as_json,
        empty="no tokens; create one with `blixard token create NAME`",
    )
    return 0


def _describe(token: TokenView) -> str:
    role = role_of(token.scopes) or ", ".join(token.scopes)
    return f"{role}, E2B only" if token.e2b is E2bUse.ONLY else role


def _get_state(token: TokenView, now: dt.datetime) -> str:
    expired = token.expires_at is not None and token.expires_at <= now
    return "revoked" if token.revoked_at else "expired" if expired else "valid"


def _token_row(token: TokenView, now: dt.datetime) -> tuple[str, ...]:
    return (
        token.id,
        token.name,
        _get_state(token, now),
        _describe(token),
        format_time(token.expires_at),
        format_time(token.last_used_at),
        format_time(token.created_at),
    )


@group.command(
    help="Revoke a token, effective immediately, and list what it created that is still active.",
    epilog=examples("token revoke ci", "token revoke token_01jd…"),
)
def revoke(
    ctx: Context,
    token_id: Annotated[
        str, argument(metavar="ID", help="Token id or unique name, from `token list`.", autocompletion=complete_tokens)
    ],
    as_json: Json = False,
) -> int:
    token = ctx.obj.call(lambda client: _revoke(client, token_id))
    if as_json:
        print_json(token)
        return 0
    print_line(f"{token.id}\trevoked")
    if token.creations:
        commands = [f"  {command}  # {label}" for creation in token.creations for label, command in creation.remedies]
        note("\n".join([f"what {token.name} created remains active. To stop it:", *commands]))
    return 0


async def _revoke(client: AsyncClient, wanted: str) -> TokenView:
    """Revoke a token by its id or name. Ids take precedence, so that no name can shield another token."""
    if wanted.startswith("token_"):
        with contextlib.suppress(TokenNotFound):
            return await client.revoke_token(wanted)
    tokens = await client.tokens()
    if len(tokens) >= MAX_LISTED and not wanted.startswith("token_"):
        raise InvalidRequest(
            f"there are too many tokens to tell whether {wanted!r} is unique",
            hint="use the id from `blixard token list`",
        )
    named = [token for token in tokens if token.name == wanted]
    now = dt.datetime.now(dt.UTC)
    ids = [token.id for token in named if _get_state(token, now) == "valid"] or [token.id for token in named]
    if not ids:
        raise TokenNotFound(wanted)
    if len(ids) > 1:
        raise InvalidRequest(
            f"{len(ids)} tokens are named {wanted!r}, so none was revoked", hint=f"use an id: {', '.join(ids[:10])}"
        )
    return await client.revoke_token(ids[0])
