"""Read the logins that ``docker login`` stores, in its configuration file or with a credential helper."""

from __future__ import annotations

import base64
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

import msgspec

from blixard.domain.network.host import Host
from blixard.domain.network.registry import DOCKER_HUB, parse_registry
from blixard.errors import InvalidRequest

IDENTITY_TOKEN_USER = "<token>"  # noqa: S105 -- not a password
"""The user name with which credential helpers mark a password as an OAuth refresh token."""
HELPER_TIMEOUT = 30.0
_DOCKER_HUB_KEY = "https://index.docker.io/v1/"


class _StoredLogin(msgspec.Struct):
    auth: str = ""
    username: str = ""
    password: str = ""
    identitytoken: str = ""


class _DockerConfig(msgspec.Struct, rename="camel"):
    auths: dict[str, _StoredLogin] | None = None
    cred_helpers: dict[str, str] | None = None
    creds_store: str | None = None


class _HelperLogin(msgspec.Struct, rename="pascal"):
    username: str = ""
    secret: str = ""


def find_docker_login(registry: Host) -> tuple[str, str] | None:
    """Return this user's name and password for a registry, if any. Blocks, and raises ``InvalidRequest``."""
    path = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker", "config.json")
    try:
        config = msgspec.json.decode(path.read_text("utf-8-sig").strip() or "{}", type=_DockerConfig)
        logins, helpers = config.auths or {}, config.cred_helpers or {}
        login_key, helper_key = _find_key(logins, registry), _find_key(helpers, registry)
        stored = logins[login_key] if login_key else _StoredLogin()
        username, _, password = base64.b64decode(stored.auth).decode().partition(":")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise InvalidRequest(f"{path} cannot be read: {getattr(error, 'strerror', error)}") from None
    if helper := helpers[helper_key] if helper_key else config.creds_store:
        key = _DOCKER_HUB_KEY if registry.name == DOCKER_HUB else f"{registry.name}:{registry.port}"
        if login := _run_helper(f"docker-credential-{helper}", helper_key or login_key or key.removesuffix(":443")):
            return login
    if stored.identitytoken:
        return IDENTITY_TOKEN_USER, stored.identitytoken
    return (username or stored.username, password or stored.password) if password or stored.password else None


def _find_key(keys: Iterable[str], registry: Host) -> str | None:
    return next((key for key in keys if parse_registry(key) == registry), None)


def _run_helper(program: str, key: str) -> tuple[str, str] | None:
    """Call a credential helper. Errors omit its output, which jobs would see."""
    try:
        done = subprocess.run(
            [program, "get"], input=key.encode(), capture_output=True, check=False, timeout=HELPER_TIMEOUT
        )
        if not done.returncode:
            login = msgspec.json.decode(done.stdout, type=_HelperLogin)
            return (login.username, login.secret) if login.secret else None
        if b"credentials not found" in done.stdout:
            return None
        reason = f"exit code {done.returncode}"
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        reason = str(getattr(error, "strerror", error))
    raise InvalidRequest(f"{program} failed: {reason}", hint=f"check it with `echo {key} | {program} get`")
