"""Reject a remote location where a local path is expected.

``s3://bucket/name`` is also a valid relative path, so writing to it would create a local directory named ``s3:``.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from blixard.errors import InvalidRequest

_URL = r"[A-Za-z][A-Za-z0-9+.-]+://"  # A single letter is a Windows drive.
_REMOTE = r"(?:s3|gs|sftp):|\w[\w+.-]+:[/\\]|[\w.-]+@[A-Za-z][\w.-]*:|[\w.-]+@[\d.]+:/"
"""``s3:bucket`` as for restic, and ``host:/path`` or ``user@host:path`` as for scp. ``Path`` reduces ``://`` too."""
_HOST = r"[\w.@-]{2,}(?!(?<=\d):\d\d):"  # A time of day is part of a name.
_TRANSFER = "use a local or mounted path, and transfer the files with another tool"


def is_url(text: str) -> bool:
    return re.match(_URL, text.lstrip()) is not None


def parse_local_path(value: str | os.PathLike[str], field: str | None = None) -> Path:
    """Return ``value`` as a path, or raise ``InvalidRequest`` if it names a remote location.

    An absolute path, or a string that starts with ``./``, is always local.
    """
    text = os.fspath(value)
    path = Path(text)
    if not (is_url(text) or re.match(_REMOTE, text)):
        return path
    if not os.path.lexists(path):
        hint = _TRANSFER
    elif is_url(text):
        hint = f"the files under that name are on this host: use ./{path}"
    else:
        return path
    kind = "a URL" if is_url(text) else "a remote location"
    raise InvalidRequest(f"{text} is {kind}, but a local path is required", field=field, hint=hint)


def check_not_on_host(path: Path) -> None:
    """Raise ``InvalidRequest`` for a new ``host:path``, as for scp or rclone.

    Files can have such names too, so this is only for paths that users want on another host.
    """
    if re.match(_HOST, str(path)) and not os.path.lexists(path):
        raise InvalidRequest(
            f"{path} looks like a remote location, but a local path is required",
            hint=f"{_TRANSFER}; for a local directory of that name, use ./{path}",
        )
