"""Rules for secrets, which are granted to jobs by name."""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from blixard.domain.network.host import KEY_SUFFIX, credential_name, parse_host
from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_SECRET_BYTES, MAX_SECRETS_PER_JOB, MIN_SECRET_BYTES
from blixard.domain.values.json_view import JsonView
from blixard.errors import InvalidRequest, LimitExceeded

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_HEADER = re.compile(r"[A-Za-z0-9-]+: ?[ -~]*\{\}[ -~]*")


def check_secret_name(name: str, *, field: str = "name") -> str:
    """Return the secret name if it is a valid environment variable name, or raise ``InvalidRequest``."""
    if not _NAME.fullmatch(name) or len(name) > MAX_NAME_LENGTH:
        raise InvalidRequest(
            f"invalid secret name {name[:MAX_NAME_LENGTH]!r}",
            field=field,
            hint="use letters, digits and underscores, such as API_KEY; the name becomes an environment variable",
        )
    if name.upper().startswith("BLIXARD_"):
        raise InvalidRequest(
            f"{name!r} is reserved for Blixard", field=field, hint="choose a name that does not start with BLIXARD_"
        )
    return name


class KeyTarget(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The target of a proxied credential, which is never exposed to the job.

    The worker adds ``header``, such as ``Authorization: Bearer {}``, only to requests for ``host``.
    """

    host: str
    header: str

    def fill(self, secret: str) -> tuple[str, str]:
        """Return the header's name and its value with the secret filled in."""
        name, _, value = self.header.partition(":")
        return name.strip(), value.strip().replace("{}", secret)


def check_key(name: str, value: str, host: str, header: str) -> KeyTarget:
    """Validate a proxied credential and return its target. A raised ``InvalidRequest`` never includes the value."""
    if not credential_name(f"{name}{KEY_SUFFIX}"):
        raise InvalidRequest(
            f"invalid credential name {name!r}",
            field="name",
            hint="use lowercase letters; jobs call http://NAME.key/",
        )
    if credential_name(host):
        raise InvalidRequest(f"{host} refers to a proxied credential", field="host", hint="use the real host name")
    target = parse_host(host if ":" in host else f"{host}:443", field="host")
    if not _HEADER.fullmatch(header):
        raise InvalidRequest(
            f"{header!r} is not a valid header template; use {{}} as the placeholder for the key",
            field="header",
            hint="for example, 'Authorization: Bearer {}'",
        )
    if not (value.isascii() and value.isprintable()):
        raise InvalidRequest(
            "the credential cannot be sent in a header: it contains a line break or non-ASCII character", field="value"
        )
    return KeyTarget(host=f"{target.name}:{target.port}", header=header)


def check_secret_value(name: str, value: str) -> bytes:
    """Validate a secret value and return it as bytes.

    A raised ``InvalidRequest`` or ``LimitExceeded`` never includes the value.
    """
    data = value.encode(errors="surrogatepass")
    if len(data) > MAX_SECRET_BYTES:
        raise LimitExceeded(
            f"the secret is {len(data)} bytes; the limit is {MAX_SECRET_BYTES} (MAX_SECRET_BYTES)", field="value"
        )
    # A user name, such as Amazon ECR's "AWS", is not chosen freely and needs no masking.
    if len(data) < (1 if name.endswith("_USERNAME") else MIN_SECRET_BYTES):
        raise LimitExceeded(
            f"the secret is {len(data)} bytes; secrets shorter than {MIN_SECRET_BYTES} (MIN_SECRET_BYTES) cannot be "
            "masked in output",
            field="value",
        )
    if "\0" in value or any("\ud800" <= character <= "\udfff" for character in value):
        raise InvalidRequest(
            "a secret must be UTF-8 text without NUL characters", field="value", hint="encode binary values in base64"
        )
    return data


def check_granted_secrets(names: Sequence[str], environment: dict[str, str]) -> None:
    """Raise ``InvalidRequest`` if a job's list of secrets is invalid or conflicts with its environment."""
    if len(names) > MAX_SECRETS_PER_JOB:
        raise LimitExceeded(
            f"secrets has {len(names)} entries; the limit is {MAX_SECRETS_PER_JOB} (MAX_SECRETS_PER_JOB)",
            field="secrets",
        )
    for name in names:
        check_secret_name(name, field="secrets")
        if name in environment:
            raise InvalidRequest(
                f"{name} is both an environment variable and a secret of the job",
                field="secrets",
                hint="specify only one of these options",
            )
    if len(set(names)) < len(names):
        raise InvalidRequest("secrets contains a duplicate", field="secrets")
