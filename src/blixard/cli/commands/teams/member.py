"""`blixard member add | list | remove` and `blixard person list | disable | enable`."""

from __future__ import annotations

from typing import Annotated

from blixard.cli.output import format_time, note, print_json, print_line, print_list, print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.person import MemberKind
from blixard.errors import InvalidRequest
from blixard.protocol.people import MemberView, PersonView
from blixard.protocol.route import AccessRole

app = CommandGroup()
members = CommandGroup(no_args_is_help=True, help="Assign namespace roles to users and groups.")
people = CommandGroup(no_args_is_help=True, help="List, disable and enable users.")
app.add_group(members, "member")
app.add_group(people, "person")
Namespace = Annotated[str, argument(metavar="NAMESPACE", help="Name of the namespace.")]
Person = Annotated[str | None, argument(metavar="PERSON", help="Email address or id of the user.")]
Group = Annotated[str | None, option(metavar="NAME", help="Identity provider group, instead of a user.")]
UserRef = Annotated[str, argument(metavar="PERSON", help="Email address or id from `person list`.")]


@members.command(
    help="Assign or change the role of a user or group in a namespace. The change applies immediately, even to users "
    "who are logged in.\n\n"
    "Roles: viewer (read everything except secrets), editor (also submit, cancel and retry jobs, and grant them "
    "secrets), admin (full access to the namespace). An admin of the `default` namespace is an owner of the server.",
    epilog=examples("member add data --group data-eng --role editor", "member add data ada@acme.example --role admin"),
)
def add(
    ctx: Context,
    namespace: Namespace,
    person: Person = None,
    group: Group = None,
    role: Annotated[AccessRole | None, option(metavar="ROLE", help="Role: viewer, editor or admin.")] = None,
    as_json: Json = False,
) -> int:
    kind, name = _read_member(person, group)
    if role is None:
        raise InvalidRequest("a role is required", field="role", hint="--role viewer | editor | admin")
    _select_namespace(ctx, namespace)
    member = ctx.obj.call(lambda client: client.set_member(kind, name, role))
    print_result(member, "\t".join(_member_row(member)[:3]), as_json=as_json)
    return 0


@members.command(
    name="list",
    help="List the users and groups that have a role in a namespace.",
    epilog=examples("member list", "member list data --json"),
)
def list_members(
    ctx: Context,
    namespace: Annotated[
        str | None, argument(metavar="NAMESPACE", help="Name of the namespace. Default: the current one.")
    ] = None,
    as_json: Json = False,
) -> int:
    if namespace is not None:
        ctx.obj.override("server.namespace", namespace)
    found = ctx.obj.call(lambda client: client.members())
    print_list(found, ("KIND", "NAME", "ROLE", "SINCE"), [_member_row(member) for member in found], as_json=as_json)
    return 0


@members.command(
    help="Revoke the role of a user or group in a namespace, effective immediately.",
    epilog=examples("member remove data --group data-eng", "member remove data ada@acme.example"),
)
def remove(ctx: Context, namespace: Namespace, person: Person = None, group: Group = None) -> int:
    kind, name = _read_member(person, group)
    _select_namespace(ctx, namespace)
    member = ctx.obj.call(lambda client: client.remove_member(kind, name))
    print_line(f"{member.kind}\t{member.name}\tremoved")
    return 0


def _select_namespace(ctx: Context, namespace: str) -> None:
    if not namespace.strip():  # It would select `default`, whose admins own the server.
        raise InvalidRequest("the namespace is empty", field="NAMESPACE", hint="see `blixard namespace list`")
    ctx.obj.override("server.namespace", namespace)


def _read_member(person: str | None, group: str | None) -> tuple[MemberKind, str]:
    if group is not None and person is None:
        return MemberKind.GROUP, group
    if person is not None and group is None:
        return MemberKind.PERSON, person
    raise InvalidRequest("specify either a user or a group", field="name", hint="ada@acme.example, or --group data-eng")


def _member_row(member: MemberView) -> tuple[str, ...]:
    name = f"{member.name} ({member.person})" if member.person not in (None, member.name) else member.name
    return member.kind, name, member.role, format_time(member.added_at)


@people.command(
    name="list",
    help="List users who have logged in, most recent first.",
    epilog=examples("person list", "person list --json"),
)
def list_people(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.people())
    rows = [_person_row(person) for person in found]
    print_list(found, ("ID", "NAME", "STATE", "SIGNED IN", "GROUPS"), rows, as_json=as_json)
    return 0


def _person_row(person: PersonView) -> tuple[str, ...]:
    state = "disabled" if person.disabled_at else "enabled"
    return person.id, person.name, state, format_time(person.signed_in_at), ", ".join(person.groups)


@people.command(
    help="Disable a user: revoke their dashboard and CLI sessions immediately and block new logins. Their jobs keep "
    "running.\n\n"
    "Tokens that the user created remain valid. The command lists them and shows how to revoke them.",
    epilog=examples("person disable ada@acme.example"),
)
def disable(ctx: Context, person: UserRef, as_json: Json = False) -> int:
    return _set_disabled(ctx, person, is_disabled=True, as_json=as_json)


@people.command(help="Allow a disabled user to log in again.", epilog=examples("person enable ada@acme.example"))
def enable(ctx: Context, person: UserRef, as_json: Json = False) -> int:
    return _set_disabled(ctx, person, is_disabled=False, as_json=as_json)


def _set_disabled(ctx: Context, person: str, *, is_disabled: bool, as_json: bool) -> int:
    found = ctx.obj.call(lambda client: client.set_person(person, disabled=is_disabled))
    if as_json:
        print_json(found)
        return 0
    for each in found:
        print_line(f"{each.id}\t{each.name}\t{'disabled' if each.disabled_at else 'enabled'}")
        if each.tokens:
            commands = [
                f"  blixard --namespace {token.namespace} token revoke {token.id}  # {token.name}"
                for token in each.tokens
            ]
            note("\n".join([f"tokens created by {each.name} remain valid. To revoke them:", *commands]))
    return 0
