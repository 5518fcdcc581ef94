"""Refuses an empty global option, as from an unset shell variable, which would select another target."""

from __future__ import annotations

import os
from collections.abc import Mapping

from blixard.config.locations import CONFIG_FILE
from blixard.errors import InvalidRequest

SERVER_VARIABLES = ("BLIXARD_SERVER", "BLIXARD_SERVER__URL")


def refuse_empty_flags(overrides: Mapping[str, object], config_file: str | None, *, is_remote: bool) -> None:
    """Raise ``InvalidRequest`` for an empty option, unless a flag or variable names the target anyway."""
    has_directory = bool(overrides.get("storage.data_dir"))
    if is_blank(overrides.get("server.namespace")):
        raise _make_error("--namespace", "name the namespace, or omit the option")
    if is_blank(overrides.get("server.url")) and not has_directory:
        raise _make_error("--server", "name the server; for the local store, set BLIXARD_SERVER= instead")
    variables = SERVER_VARIABLES if is_remote else ("BLIXARD_STORAGE__DATA_DIR",)
    is_store_named = has_directory or overrides.get("server.url") or any(map(os.environ.get, variables))
    if is_blank(config_file) and not is_store_named:
        raise _make_error("--config", f"name the file; to read none, set {CONFIG_FILE}= instead")


def is_blank(given: object) -> bool:
    """Return whether a flag or variable is set, but names nothing."""
    text = "".join(given) if isinstance(given, list) else str(given)
    return not text.replace(",", "").strip()


def _make_error(flag: str, hint: str) -> InvalidRequest:
    return InvalidRequest(f"{flag} is empty, so this could act on another target", field=flag, hint=hint)
