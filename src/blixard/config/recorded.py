"""The settings that a server records in its data directory, for commands that run without its environment."""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

import msgspec

from blixard.config.settings import RETENTIONS, Settings
from blixard.system.filesystem import translate_os_errors, write_private

RECORD_NAME = "server-settings.json"
_log = logging.getLogger(__name__)


class RecordedSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the last server. This is stored data, so fields can only be added."""

    blob_url: str = ""
    retentions: dict[str, float] = {}
    has_external_key: bool = False
    url: str = ""
    """The address at which it listened."""
    has_worker: bool = True


def record_settings(settings: Settings) -> None:
    """Record a server's settings. A retention period that it does not set stays as it was."""
    storage = settings.storage
    explicit = {name: getattr(storage, name) for name in RETENTIONS if storage.is_explicit(name)}
    _update_record(
        storage.data_dir,
        blob_url="" if storage.blob_url.startswith("memory://") else storage.blob_url,
        retentions=read_recorded(storage.data_dir).retentions | explicit,
        has_external_key=has_external_key(settings),
    )


def record_listening(data_dir: Path, url: str, *, has_worker: bool) -> None:
    """Record how a server runs, once it listens."""
    _update_record(data_dir, url=url, has_worker=has_worker)


def _update_record(data_dir: Path, **changes: object) -> None:
    """Write the record if it has changed. A failure, such as a full disk, is only logged."""
    path, previous = data_dir / RECORD_NAME, read_recorded(data_dir)
    try:
        if (record := msgspec.structs.replace(previous, **changes)) != previous or not path.exists():
            write_private(path, msgspec.json.encode(record))
    except OSError as error:
        _log.warning("the settings were not recorded in %s for other commands: %s", path, error.strerror)


def read_recorded(data_dir: Path) -> RecordedSettings:
    """Return the record, or an empty one if it is missing or corrupt. Raises ``StoreUnavailable``."""
    path = data_dir / RECORD_NAME
    if os.access(path, os.F_OK):
        with translate_os_errors(data_dir, "the server's settings"), contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(path.read_bytes(), type=RecordedSettings)
    return RecordedSettings()


def list_unset_retentions(settings: Settings) -> dict[str, float]:
    """Return the retention periods that the user has not set, each with the minimum that a found file asks for."""
    return {name: settings.storage.get_minimum(name) for name in RETENTIONS if not settings.storage.is_explicit(name)}


def has_explicit_retention(settings: Settings) -> bool:
    return len(list_unset_retentions(settings)) < len(RETENTIONS)


def has_external_key(settings: Settings) -> bool:
    """Return whether the encryption key comes from a setting instead of the data directory."""
    return bool(settings.secrets.key or settings.secrets.key_file)
