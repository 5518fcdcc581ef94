"""Encryption at rest for job secrets and webhook signing keys, using AES-256-GCM.

A sealed value consists of the key id, a dot, and the base64-encoded nonce and ciphertext. Its purpose is authenticated
as associated data, so an attacker with write access to the store cannot swap two values.
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import hashlib
import hmac
import os
import secrets
import threading
from collections.abc import Collection, Sequence
from pathlib import Path

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from blixard.errors import ConfigError
from blixard.system.filesystem import is_exposed, make_private_directory, remove_group_access, write_private
from blixard.system.storage import sync_file

KEY_BYTES = 32
NONCE_BYTES = 12
KEY_ID_LENGTH = 8
MAX_KEYS = 16
"""Maximum number of keys in a file: the current key and those being rotated out."""
KEY_FILE = "secret.key"
"""Name of the key file in the data directory."""


class KeyRing:
    """The current encryption key, plus older keys that are used only for decryption. Immutable and thread-safe."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        if not 1 <= len(keys) <= MAX_KEYS or any(len(key) != KEY_BYTES for key in keys):
            raise ValueError(f"a key ring must have 1 to {MAX_KEYS} keys of {KEY_BYTES} bytes")
        self._keys = {key_id(key): key for key in keys}
        self.current = key_id(keys[0])
        """Id of the current key. It does not reveal the key."""

    @property
    def ids(self) -> Collection[str]:
        return self._keys.keys()

    def seal(self, value: bytes, purpose: str) -> str:
        """Encrypt a value with a random nonce. ``purpose`` identifies the value, as in ``secret:default:API_KEY``."""
        nonce = os.urandom(NONCE_BYTES)
        sealed = nonce + AESGCM(self._keys[self.current]).encrypt(nonce, value, purpose.encode())
        return f"{self.current}.{base64.b64encode(sealed).decode()}"

    def sign(self, text: str) -> str:
        """Return an HMAC with a key that is derived from the current one."""
        return hmac.digest(hmac.digest(self._keys[self.current], b"signing", "sha256"), text.encode(), "sha256").hex()

    def check(self, name: str) -> None:
        """Raise ``ConfigError`` unless the key with this id is known."""
        if name not in self._keys:
            raise _unknown_key_error(name, self.current)

    def open(self, sealed: str, purpose: str) -> bytes:
        """Decrypt a value. Raises ``ConfigError`` if the key or purpose does not match, or the value was altered."""
        name, _, text = sealed.partition(".")
        key = self._keys.get(name)
        if key is None:
            raise _unknown_key_error(name, self.current)
        try:
            content = base64.b64decode(text, validate=True)
            return AESGCM(key).decrypt(content[:NONCE_BYTES], content[NONCE_BYTES:], purpose.encode())
        except (InvalidTag, ValueError) as error:
            raise ConfigError(
                f"the stored value of {purpose} was modified or belongs to another name", hint="set the secret again"
            ) from error


class KeySource:
    """Load keys on first use, from ``text`` or else from a file, which is created with mode 0600 to encrypt.

    With neither ``text`` nor ``path``, a random key is generated; in-memory stores use this.
    """

    def __init__(self, path: Path | None, *, text: str = "", may_create: bool = True) -> None:
        self._path = path
        self._text = text
        self._may_create = may_create
        self._lock = threading.Lock()
        self._ring: KeyRing | None = None

    def ring(self, *, create: bool = True) -> KeyRing:
        """Return the key ring, loading it if necessary. Raises ``ConfigError``; the message never contains a key."""
        with self._lock:
            if self._ring is None:
                self._ring = KeyRing(self._load(create=create))
            return self._ring

    def find_loaded(self, sealed: str) -> KeyRing | None:
        """Return the ring if it is in memory and has the key of a sealed value. This never blocks."""
        ring = self._ring
        return ring if ring is not None and sealed.partition(".")[0] in ring.ids else None

    def ring_for(self, sealed: str) -> KeyRing:
        """Return a ring with the key of a sealed value, or raise ``ConfigError``.

        This never creates a key, and picks up a key file that was put back.
        """
        name = sealed.partition(".")[0]
        if name not in self.ring(create=False).ids and name in self.read_ids():
            with self._lock:
                self._ring = KeyRing(self._load(create=False))
        ring = self.ring(create=False)
        ring.check(name)
        return ring

    def open(self, sealed: str, purpose: str) -> bytes:
        """Decrypt a value. Raises the errors of ``ring_for`` and ``KeyRing.open``."""
        return self.ring_for(sealed).open(sealed, purpose)

    def read_ids(self) -> Collection[str]:
        """Return the ids of the keys that a new process would load, which are none if the source is unusable."""
        try:
            return self.ring().ids if self._path is None else KeyRing(self._load(create=False)).ids
        except ConfigError:
            return ()

    def check_unchanged(self) -> None:
        """Raise ``ConfigError`` if the file's first key is no longer the one that this process encrypts with."""
        current = self.ring().current
        if self._text or self._path is None:
            return
        if key_id(_read_keys(_read_file(self._path), str(self._path))[0]) != current:
            raise ConfigError(
                f"the key file {self._path} has changed since it was loaded",
                hint="keep the old key in the file, restart the server, and run this command again",
            )

    def _load(self, *, create: bool) -> list[bytes]:
        if self._text:
            return _read_keys(self._text, "secrets.key")
        if self._path is None:
            return [secrets.token_bytes(KEY_BYTES)]
        if create and self._may_create and not (self._path.exists() and self._path.stat().st_size):
            create_key_file(self._path)
        elif self._may_create:
            remove_group_access(self._path)
        return _read_keys(_read_file(self._path), str(self._path))


def key_id(key: bytes) -> str:
    return hashlib.sha256(b"blixard key id:" + key).hexdigest()[:KEY_ID_LENGTH]


def encode_key(key: bytes) -> str:
    return base64.urlsafe_b64encode(key).decode()


def create_key_file(path: Path) -> None:
    """Durably create a file with a new key, unless a non-empty one exists. Raises ``ConfigError``."""
    key = encode_key(secrets.token_bytes(KEY_BYTES)).encode() + b"\n"
    try:
        if not path.parent.is_dir():
            make_private_directory(path.parent)
        try:
            write_private(path, key, replace=False)
        except FileExistsError:
            _write_if_empty(path, key)
    except OSError as error:
        raise ConfigError(
            f"the key file {path} cannot be created: {error.strerror}", hint="set secrets.key_file"
        ) from error


def _write_if_empty(path: Path, key: bytes) -> None:
    """Write the key to a file that was left empty, for example by a full disk or a copying tool."""
    with path.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # Another process may be writing a key too.
        if not file.read(1):
            file.write(key)
            file.flush()
            sync_file(file.fileno())


def _read_file(path: Path) -> str:
    try:
        if is_exposed(path):
            raise ConfigError(f"the key file {path} is readable by other users", hint=f"chmod 600 {path}")
        return path.read_text(encoding="ascii")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"the key file {path} cannot be read: {error}",
            hint="copy the key file from a host where the secrets were set, or set secrets.key",
        ) from error


def _read_keys(text: str, source: str) -> list[bytes]:
    """Parse base64-encoded keys, one per line. The first is the current key."""
    keys = []
    for line in text.split():
        try:
            key = base64.urlsafe_b64decode(line.replace("+", "-").replace("/", "_").encode())
        except binascii.Error, ValueError:
            key = b""
        if len(key) != KEY_BYTES:
            raise ConfigError(
                f"{source} must contain base64-encoded keys of {KEY_BYTES} bytes",
                hint="generate one with `openssl rand -base64 32`",
            )
        keys.append(key)
    if not 1 <= len(keys) <= MAX_KEYS:
        raise ConfigError(
            f"{source} contains {len(keys)} keys; expected 1 to {MAX_KEYS}",
            hint=(
                "copy the key file from a host where the secrets were set, or generate a key with `openssl rand "
                "-base64 32`"
            ),
        )
    return keys


def _unknown_key_error(name: str, current: str) -> ConfigError:
    return ConfigError(
        f"the value was encrypted with the key {name!r}, but this process uses {current!r}",
        hint="use the same secrets.key_file or BLIXARD_SECRETS__KEY on every node; if the key is lost, set each "
        "secret again with `blixard secret set NAME`",
    )
