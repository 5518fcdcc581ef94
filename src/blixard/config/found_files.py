"""Limits what a settings file may do if it was only found in the working directory, as in a cloned repository."""

from __future__ import annotations

import math
import operator
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from blixard.config.layers import SettingEntry
from blixard.config.recorded import read_recorded
from blixard.config.schema import all_keys
from blixard.config.settings import RETENTIONS, Settings
from blixard.errors import ConfigError

_Rule = Callable[[Any, Any], bool]
"""Returns whether the file's value, which is the first, is at least as strict as the user's."""
_Entries = Mapping[str, SettingEntry]
_INVALID = object()
_LEVELS = ("minimal", "standard", "maximum")
_RETENTION_KEYS = tuple(f"storage.{name}" for name in RETENTIONS)


def _is_same_or_higher(found: str, own: str) -> bool:
    return _LEVELS.index(found) >= _LEVELS.index(own)


def _is_within_limit(found: float, own: float) -> bool:
    return (found or math.inf) <= (own or math.inf)  # 0 means no limit.


def _allows_no_more(found: Iterable[object], own: Iterable[object]) -> bool:
    return all(item in own for item in found)


def _selects_no_more(found: tuple[str, ...], own: tuple[str, ...]) -> bool:
    return not own or _allows_no_more(found, own)  # An empty list selects everything.


def _keeps_choice(found: object, own: object) -> bool:
    return not own or found == own


_RULES: dict[_Rule, tuple[str, ...]] = {
    _is_same_or_higher: ("sandbox.minimum_isolation", "server.e2b_isolation"),
    _is_within_limit: (
        *("sandbox.memory", "sandbox.processes", "sandbox.disk", "sandbox.open_files", "wasm.fuel"),
        *("worker.cpus", "worker.memory", "vm.max_vms", "vm.memory", "images.max_size", "server.request_limit"),
    ),
    _allows_no_more: (
        *("server.declared_tokens", "server.e2b_hosts", "server.trusted_proxies"),
        *("login.owners", "images.docker_login_namespaces"),
    ),
    _selects_no_more: ("worker.types", "worker.queues"),
    lambda found, own: _allows_no_more(own, found): ("worker.require",),
    operator.le: ("webhooks.allow_private", "sandbox.local", "vm.share_memory"),
    operator.ge: ("maintenance.time_guard",),
    operator.eq: (
        "server.host",
        "server.e2b_host",
        "worker.health_host",
        "sandbox.memory_counts",
        "sandbox.memory_scope",
    ),
    _keeps_choice: (
        *("storage.id", "storage.blob_url", "server.ca_file", "images.index", "log.audit_file"),
        *("login.issuer", "login.client_id", "login.groups_claim", "secrets.key", "secrets.key_file"),
    ),
}
RESTRICTIONS = {key: rule for rule, keys in _RULES.items() for key in keys}
"""The settings with which a user restricts what Blixard does, or whom it trusts."""


def select_choices(entries: Iterable[SettingEntry]) -> list[SettingEntry]:
    """Merge the entries of found files, and omit those that repeat a default, as a copied template does."""
    merged = {entry.key: entry for entry in entries}
    # With a directory of its own, a project opts out of the user's server.
    kept = "server.url" if "storage.data_dir" in merged else None
    return [entry for key, entry in merged.items() if key == kept or _parse(entry, _INVALID) != all_keys()[key].default]


def _parse(entry: SettingEntry, invalid: object = None) -> Any:
    try:
        return all_keys()[entry.key].kind.parse(entry.value)
    except ValueError:
        return invalid


def restrict(settings: Settings, found: _Entries, own: _Entries, directory: Path) -> Settings:
    """Return the settings as they apply, or raise ``ConfigError`` if a found file weakens the user's.

    ``found`` has the values that only found files set, and ``own`` those of the other layers.
    """
    is_own_store = Path(os.path.realpath(settings.storage.data_dir)).is_relative_to(os.path.realpath(directory))
    retentions = [] if is_own_store else [key for key in _RETENTION_KEYS if key in found]
    if objection := _find_weakening(found, own) or _find_shortening(retentions, found, own, settings.storage.data_dir):
        entry, change = objection
        file = entry.source.rpartition(":")[0]
        raise ConfigError(
            f"{entry.source}: a file in the working directory cannot {change}",
            hint=f"that file may be untrusted; if it is correct, set CONFIG_FILE={directory / file}",
        )
    # The store may have recorded an even longer period, which only an explicit one replaces.
    return _set_minimums(settings, retentions)


def keep_default_periods(settings: Settings, found: Iterable[SettingEntry]) -> Settings:
    """Let a default retention period in a found file, which counts as unset, still end a shorter recorded one."""
    named = {entry.key for entry in found}
    unset = [key for key in _RETENTION_KEYS if not settings.storage.is_explicit(key.removeprefix("storage."))]
    return _set_minimums(settings, [key for key in unset if key in named])


def _set_minimums(settings: Settings, keys: list[str]) -> Settings:
    names = [key.removeprefix("storage.") for key in keys]
    storage = settings.storage.mark_unset({name: getattr(settings.storage, name) for name in names})
    return settings.model_copy(update={"storage": storage})


def _find_weakening(found: _Entries, own: _Entries) -> tuple[SettingEntry, str] | None:
    for key, rule in RESTRICTIONS.items():
        if key in found and key in own and not rule(_parse(found[key]), _parse(own[key], all_keys()[key].default)):
            return found[key], f"weaken {key}, which {own[key].source} sets"
    return None


def _find_shortening(
    keys: list[str], found: _Entries, own: _Entries, data_dir: Path
) -> tuple[SettingEntry, str] | None:
    for key in keys:
        recorded = read_recorded(data_dir).retentions.get(key.removeprefix("storage."), all_keys()[key].default)
        if _parse(found[key]) < (_parse(own[key], recorded) if key in own else recorded):
            return found[key], f"shorten {key} for {data_dir}, which is outside that directory"
    return None
