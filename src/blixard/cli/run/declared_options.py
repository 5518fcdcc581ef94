"""Decide which of a function's declared options apply, given the flags. The function's file may be untrusted."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any, cast

import msgspec

from blixard.cli.parsing.flags import read_flags
from blixard.cli.parsing.grammar import ATTACHED
from blixard.cli.parsing.options import IMAGE_FLAGS, CliJobOptions, find_flag
from blixard.cli.run.declaration import UNREADABLE, PartlyReadable
from blixard.client.submission import path_in_job
from blixard.domain.image import Image
from blixard.domain.payload import Encoding
from blixard.domain.requirements import Isolation
from blixard.domain.retry import RetryPolicy
from blixard.domain.unique import UniquePolicy
from blixard.errors import InvalidRequest
from blixard.sdk.options import NOT_STORED_IN_JOBS, JobOptions, OptionArguments

_OVERRIDING_FLAGS: Mapping[str, tuple[str, ...]] = {
    "retry": ("retries",),
    "run_at": ("at", "delay"),
    "delay": ("delay", "at"),
    "after": ("after", "after_failed", "after_ended"),
    "allow_read": ("allow_read", "here"),
    "allow_net": ("allow_host", "allow_net", "key"),
    "image": ("image", *IMAGE_FLAGS),
    "encoding": ("typed",),
    "installed": ("isolation",),
}
"""The flags that override an option, if they are not just the one with its name. A hint suggests the first."""
_MERGED = frozenset(("env", "labels", "prefers", "resources", "retry"))
"""The options of which a flag overrides only one entry."""
_GRANTING = frozenset(("allow_read", "allow_write", "allow_net", "secrets", "input", "image", "include"))
_RETRY_OPTIONS = ("retries", "retry", "retry_on", "no_retry_on")
_IMAGE_FIELDS = {
    "lock": "requirements",
    "extras": "extra",
    "groups": "group",
    "hosts": "build_host",
    "secrets": "build_secret",
    "dev": "no_dev",
}
"""The flags for the fields of an ``Image``, where their names differ."""


def select_declared(
    declared: Mapping[str, object], flags: CliJobOptions, title: str, default_isolation: str
) -> dict[str, object]:
    """Return the parsed values of the options that no flag overrides. Raises ``InvalidRequest``."""
    kept = {name: value for name, value in declared.items() if not _is_overridden(name, value, flags)}
    kept = {name: _complete(name, value, flags) for name, value in kept.items()}
    needed = {name: _suggest_flags(name, value, default_isolation) for name, value in kept.items()}
    if needed := {name: words for name, words in needed.items() if words is not None}:
        raise _missing_flags_error(title, {name: kept[name] for name in needed}, needed, flags)
    kept.pop("installed", None)
    if kept.get("cleanup"):
        raise InvalidRequest(
            f"{title} declares cleanup, which applies only to the children of a workflow",
            field="cleanup",
            hint="remove it from the decorator, and submit the child with .options(cleanup=True)",
        )
    try:
        options = JobOptions().changed(_add_flags(kept, flags))
        options.check_submission(title)
    except InvalidRequest as error:
        raise type(error)(f"the options of {title}: {error.message}", field=error.field, hint=error.hint) from None
    names = {"retry" if name in _RETRY_OPTIONS else name for name in kept}
    return {name: getattr(options, name) for name in names}


def _is_overridden(name: str, value: object, flags: CliJobOptions) -> bool:
    if name in NOT_STORED_IN_JOBS or (name in {"retry_on", "no_retry_on"} and flags.retries == 0):
        return True
    if (name == "warm" and flags.runs_in_vm) or (name == "vm_mode" and flags.isolation is not Isolation.STANDARD):
        return True  # These two cannot be combined with the flag, and have no flag that turns them off.
    if name in _MERGED and value is not UNREADABLE:
        return False
    return any(map(flags.is_supplied, _OVERRIDING_FLAGS.get(name, (name,))))


def _complete(name: str, value: object, flags: CliJobOptions) -> object:
    """Drop the unreadable entries that flags supply, and return the plain value if no such entry remains."""
    if not (name in _MERGED and isinstance(value, PartlyReadable) and isinstance(value.entries, dict)):
        return value
    entries: dict[str, Any] = {  # JobOptions validates the values.
        key: entry
        for key, entry in value.entries.items()
        if entry is not UNREADABLE or not _has_entry(name, key, flags)
    }
    if UNREADABLE in entries.values():
        return PartlyReadable(entries)
    return RetryPolicy(**entries) if name == "retry" and entries.keys() <= {*RetryPolicy.__struct_fields__} else entries


def _has_entry(name: str, key: str, flags: CliJobOptions) -> bool:
    if name == "retry":
        return flags.is_supplied(_get_retry_flag(key))
    if name == "env":
        return any(item.partition("=")[0] == key for item in flags.env)
    return key in cast("Mapping[str, object]", read_flags(flags.flags).get(name, {}))


def _get_retry_flag(field: str) -> str:
    return field if field in _RETRY_OPTIONS else f"retry_{field}"


def _add_flags(declared: Mapping[str, object], flags: CliJobOptions) -> OptionArguments:
    """Add the flags that a declared option may depend on or conflict with, so that they are validated together."""
    arguments: dict[str, Any] = dict(declared)  # JobOptions validates the values.
    supplied = read_flags(flags.flags) | {"retries": flags.retries, "unique_key": flags.unique_key}
    for name, value in supplied.items():
        if value is not None:
            before = arguments.get(name)
            arguments[name] = before | value if isinstance(before, dict) and isinstance(value, dict) else value
    if isinstance(policy := arguments.get("retry"), RetryPolicy) and "retries" in arguments:
        filters = {} if arguments["retries"] else {"retry_on": (), "no_retry_on": ()}
        arguments["retry"] = msgspec.structs.replace(policy, retries=arguments.pop("retries"), **filters)
    return cast("OptionArguments", arguments)


def _suggest_flags(name: str, value: object, default_isolation: str) -> list[str] | None:
    """Return the flags that must confirm or supply a value, or None if it applies without a flag."""
    match name:
        case "installed" if value is not False:
            return ["--isolation", Isolation.STANDARD]
        case _ if isinstance(value, PartlyReadable):
            return _suggest_entries(name, value.entries)
        case _ if value is UNREADABLE:
            return _format_flag(_OVERRIDING_FLAGS.get(name, (name,))[0])
        case "isolation" if value == Isolation.MINIMAL != default_isolation:
            return _format_flag(name, value)
        case "unique_policy" if value == UniquePolicy.REPLACE:
            return _format_flag(name, value)
        case "encoding" if value in (Encoding.PICKLE, Encoding.MSGPACK):  # The command line has only JSON values.
            return ["--typed"]
        case "input" if isinstance(value, dict) and not all(map(_has_default_place, value, value.values())):
            return []
        case _ if name in _GRANTING and value:
            return list(_format_grant(name, value)) or _format_flag(name)
    return None


def _suggest_entries(name: str, entries: list[object] | dict[str, object]) -> list[str]:
    if isinstance(entries, list) and name in _GRANTING | {"tags", "retry_on", "no_retry_on"}:
        return list(_format_grant(name, entries))  # The flags replace the whole list.
    if isinstance(entries, list) or name not in _MERGED:
        return [] if name == "input" else _format_flag(name)
    missing = [key for key, entry in entries.items() if entry is UNREADABLE]
    each = [
        _format_flag(_get_retry_flag(key)) if name == "retry" else _format_flag(name, f"{key}=VALUE") for key in missing
    ]
    return [word for words in each for word in words] if all(each) else []


def _has_default_place(place: str, file: object) -> bool:
    """Return whether ``--input``, which takes no destination, would put a file where it is declared."""
    return isinstance(file, str) and path_in_job(file) == place


def _format_grant(name: str, value: object) -> Iterator[str]:
    if isinstance(value, Image):
        for field, entry in msgspec.to_builtins(value).items():
            yield from _format_grant(_IMAGE_FIELDS.get(field, field), entry)
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _format_flag("allow_host" if name == "allow_net" else name, item)
    else:
        yield from _format_flag(name, value)


def _format_flag(name: str, value: object = None) -> list[str]:
    """Return a flag with its value, or with a placeholder if that is not a string. Some options have no flag."""
    if (found := find_flag(name)) is None:
        return []
    flag, placeholder = found
    if placeholder is None or placeholder.startswith(ATTACHED):
        return [flag]
    return [flag, shlex.quote(value) if isinstance(value, str) else placeholder]


def _missing_flags_error(
    title: str, values: Mapping[str, object], needed: Mapping[str, list[str] | None], flags: CliJobOptions
) -> InvalidRequest:
    reasons = "; ".join(_explain(name, value) for name, value in values.items())
    is_possible = all(
        words and _OVERRIDING_FLAGS.get(name, (name,))[0] not in flags.unavailable for name, words in needed.items()
    )
    hint = "this command has no flag for that: change the decorator, or submit the job from Python"
    if is_possible:
        hint = f"if you trust the file, add {' '.join(word for words in needed.values() for word in words or ())}"
    return InvalidRequest(f"{title} declares options that need a flag: {reasons}", field=next(iter(values)), hint=hint)


def _explain(name: str, value: object) -> str:
    if name == "installed":
        return "its app is installed, but this command uploads the file and runs it without the app's lifespan"
    if value is UNREADABLE or isinstance(value, PartlyReadable):
        return f"{name} is known only at runtime"
    return name if name in _GRANTING else f"{name}={str(value)!r}"
