"""Tells Blixard's files from a user's in subdirectories with common names, such as `logs` or `images`."""

from __future__ import annotations

import fnmatch
from collections.abc import Iterator, Sequence
from pathlib import Path

from blixard.core.services.guards.linked import MARKER
from blixard.core.storage.files.blobs import TEMPORARY_PATTERN
from blixard.system.platforms import FINDER_FILE

_HEX = "[0-9a-f]"
_SHARD = _HEX * 2
_DIGEST = _HEX * 64
_KEY = f"{_HEX * 16}*"
_CONTENTS = {
    "blobs*": (_SHARD, "quarantine", "tmp"),
    "blobs*/*": (_DIGEST, TEMPORARY_PATTERN),
    "*boxes": ("box_*", "del_*", "foreign_box_*", "holder.key", "host.*", "index_box_*", "kept_box_*", "scratch"),
    "images": ("*",),
    "images/*": (_KEY, "build.lock", "layers", "removed-*", "staging", "uv"),
    "logs": ("*",),
    "logs/default": ("*",),
    "logs/*": (_SHARD,),
    f"logs/*/{_SHARD}": ("*.*[0-9].log",),
    "scratch": ("home_*",),
    "sessions": ("*.lock",),
    "store": ("logs*", "member", "running", "state_machine*"),
    "submitters": ("*.lock",),
    "tls": ("authority.crt", "authority.key", "node.crt", "node.key"),
    "vm": ("findings.json", "images", "kvm.json", "run", "scratch", "templates"),
    "vm/images": (_DIGEST, ".building-*", ".damaged-*", ".lock", "findings.json", "names.json", "parts"),
    "vm/images/parts": (_DIGEST,),
    "vm/run": ("*",),
    f"vm/run/*{_HEX * 12}": ("*",),
    "vm/run/*": ("lock",),
    "vm/scratch": ("microvm-wasm",),
    "vm/templates": (_KEY, ".new-*", "snapshot-*"),
    "wasm-cache": (f"{_DIGEST}.*", "new-*.part"),
    "worker-cache": ("[0-9]*",),
}
"""What Blixard puts into each directory of a data directory. The first match applies, and others are not searched."""
IN_VMS = _CONTENTS["vm"]


def find_strangers(directory: Path, known: Sequence[str], prefix: str = "") -> Iterator[str]:
    """Yield the relative paths of foreign entries. ``prefix`` is the directory's usual path within a data directory."""
    nested = {key: names for key, names in _CONTENTS.items() if key.count("/") == prefix.count("/")}
    patterns = [*known, *(f".{pattern}.*" for pattern in known)]  # such as the temporary file `.cluster.json.1f3a`
    for entry in sorted(directory.iterdir()):
        if (prefix and entry.name == MARKER) or (known and entry.name == FINDER_FILE):
            continue
        path = prefix + entry.name
        contents = next((names for key, names in nested.items() if fnmatch.fnmatchcase(path, key)), None)
        if not any(fnmatch.fnmatchcase(entry.name, pattern) for pattern in patterns):
            yield entry.name
        elif contents is not None and not entry.is_symlink():  # Only the link would be removed.
            try:
                yield from (f"{entry.name}/{name}" for name in find_strangers(entry, contents, f"{path}/"))
            except NotADirectoryError:
                yield entry.name
            except FileNotFoundError, PermissionError:  # It is gone, or its removal will report the error.
                continue
