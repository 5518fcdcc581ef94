"""`blixard secret set | import-docker | list | remove | rekey`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from blixard.cli.hidden_input import read_secret
from blixard.cli.output import format_time, note, print_json, print_line, print_list, print_result
from blixard.cli.parsing.completion import complete_secrets
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.secret import check_secret_name
from blixard.errors import InvalidRequest
from blixard.protocol.secrets import DEFAULT_HEADER
lazy from blixard.domain.network.registry import parse_registry
lazy from blixard.execution.images.docker_logins import find_docker_login

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Manage secrets, which are granted to jobs by name.")
app.add_group(group, "secret")
Name = Annotated[
    str,
    argument(
        metavar="NAME",
        help="Name of the secret and its environment variable, such as API_KEY.",
        autocompletion=complete_secrets,
    ),
]


@group.command(
    name="set",
    help="Create or replace a secret. The value is read from a prompt, stdin or a file, without the trailing newline. "
    "It cannot be passed as an argument, because other users on the host could see it. A proxied credential "
    "keeps its host and header unless you pass others.",
    epilog=examples(
        "secret set API_KEY", "secret set TLS_KEY --file server.pem", "secret set openai --for api.openai.com < key.txt"
    ),
)
def set_secret(
    ctx: Context,
    name: Name,
    file: Annotated[Path | None, option("--file", "-f", metavar="FILE", help="Read the value from this file.")] = None,
    host: Annotated[
        str | None,
        option(
            "--for",
            metavar="HOST",
            help="Store a proxied credential for this host. "
            "Jobs with --credential call http://NAME.key/ and never see the "
            "value.",
        ),
    ] = None,
    header: Annotated[
        str | None,
        option(
            metavar="TEXT",
            help=f"HTTP header for the credential, with {{}} as its placeholder. A new one has '{DEFAULT_HEADER}'.",
        ),
    ] = None,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    check_secret_name(name)
    invocation.config.check_destination(f"the secret {name}")
    value = read_secret(f"Value of {name}", file)
    view = invocation.call(lambda client: client.secrets.set(name, value, host=host, header=header))
    if value.strip() != value.strip("\r\n"):
        note(f"the value of {name} starts or ends with whitespace, which is stored as part of it")
    if as_json:
        print_json(view)
    elif not invocation.quiet:
        if view.host is None:
            note(f"secret {name} is stored; grant it to a job with --secret {name}")
        else:
            note(
                f"credential {name} is stored; jobs with --credential {name} can call {view.host} at http://{name}.key/"
            )
    return 0


@group.command(
    name="import-docker",
    help="Store your `docker login` for a registry as the secrets REGISTRY_USERNAME and REGISTRY_PASSWORD. For logins "
    "that expire, use the worker's setting images.docker_login_namespaces instead.",
    epilog=examples("secret import-docker ghcr.io", "secret import-docker docker.io --prefix HUB_"),
)
def import_docker(
    ctx: Context,
    registry: Annotated[str, argument(metavar="REGISTRY", help="The registry, such as ghcr.io.")],
    prefix: Annotated[str, option(metavar="TEXT", help="Prefix for the names of the secrets.")] = "",
    as_json: Json = False,
) -> int:
    names = [check_secret_name(f"{prefix}REGISTRY_{part}", field="--prefix") for part in ("USERNAME", "PASSWORD")]
    ctx.obj.config.check_destination(f"the secret {names[1]}")
    if (host := parse_registry(registry)) is None:
        raise InvalidRequest(
            "the registry is not a valid address", field="REGISTRY", hint="use HOST[:PORT], such as ghcr.io"
        )
    if (login := find_docker_login(host)) is None:
        raise InvalidRequest(f"Docker has no login for {registry}", hint=f"run `docker login {registry}`")
    password = ctx.obj.call(lambda client: client.secrets.set(names[1], login[1]))
    username = ctx.obj.call(lambda client: client.secrets.set(names[0], login[0]))
    if as_json:
        print_json([username, password])
    elif not ctx.obj.quiet:
        note(f"the login is stored; use it with --build-secret {names[0]} --build-secret {names[1]}")
    return 0


@group.command(
    name="list", help="List secrets, without their values.", epilog=examples("secret list", "secret list --json")
)
def list_secrets(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.secrets.list())
    rows = [
        (secret.name, secret.host or "-", secret.key, format_time(secret.created_at), format_time(secret.updated_at))
        for secret in found
    ]
    print_list(
        found,
        ("NAME", "FOR", "KEY", "CREATED", "SET"),
        rows,
        as_json=as_json,
        empty="no secrets; create one with `blixard secret set NAME`",
    )
    return 0


@group.command(help="Remove a secret. Jobs that still need it will fail.", epilog=examples("secret remove API_KEY"))
def remove(ctx: Context, name: Name) -> int:
    ctx.obj.call(lambda client: client.secrets.remove(name))
    print_line(f"{name}\tremoved")
    return 0


@group.command(
    help="Re-encrypt all secrets, including webhook and trigger secrets, with the current key. To rotate the key, put "
    "a new key (`openssl rand -base64 32`) on the first line of the key file and the old key on the second, restart "
    "the server, run this command, and then remove the old key.",
    epilog=examples("secret rekey"),
)
def rekey(ctx: Context, as_json: Json = False) -> int:
    reply = ctx.obj.call(lambda client: client.secrets.rekey())
    print_result(reply, f"{reply.resealed} secrets re-encrypted with key {reply.key}", as_json=as_json)
    return 0
