"""Finds the paths that hold Blixard's data and credentials, which must be hidden from sandboxes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from blixard.config.locations import CONFIG_FILE, OWN_FILE, SHARED_FILES, platform_data_dir, user_config_file
from blixard.config.logins import logins_file
from blixard.config.settings import Settings

_TOKEN_PREFIX = "blx_"  # noqa: S105 -- not a secret


def find_private_paths(settings: Settings, environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return the paths that would let a job take over this server, the user's default server or a remote one."""
    users = user_config_file(environment)
    secrets = [secret for secret in (_TOKEN_PREFIX, settings.secrets.key, settings.login.client_secret) if secret]
    files = (environment.get(CONFIG_FILE, "").strip(), OWN_FILE, *SHARED_FILES)
    credentials = (
        *(settings.secrets.key_file, settings.server.tls_key, settings.login.client_secret_file),
        *(settings.server.token_file, settings.cluster.ca_key),
        *(Path(token.file) for token in settings.server.declared_tokens),
    )
    paths = (
        *(settings.storage.data_dir, platform_data_dir(), settings.vm.directory),
        # Kubernetes updates a Secret by pointing `..data` to a new directory, so hide the whole volume.
        *(file.parent if os.path.lexists(file.parent / "..data") else file for file in credentials if file),
        # Both files may be symlinks into another directory.
        *(users and Path(users).parent, users, logins_file(environment)),
        *(file for file in files if _contains_any(Path(file), secrets)),
    )
    return tuple(os.path.realpath(path) for path in paths if path)


def _contains_any(file: Path, secrets: list[str]) -> bool:
    try:
        text = file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
    except OSError:
        return False
    return any(secret in text for secret in secrets)
