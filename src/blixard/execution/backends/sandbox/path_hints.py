"""Hints for errors about paths that a sandbox only partly exposes: symlinks, configuration files and sockets."""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import re
import shlex
import stat

from blixard.domain.grants import Grants
from blixard.execution.backends.sandbox import layout
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID, WORK

MAX_PATHS = 16
MAX_ENTRIES = 256
"""Limits on the paths inspected per error and the entries per directory, because this blocks the event loop."""
_PATH = re.compile(r"""(?<![\w/.])/[^\s'"`\u2018\u2019:,;()\[\]<>\0]*[\w-]""")
_QUOTED_PATH = re.compile(r"""['"\u2018](/[^'"\u2019\n\0]+)['"\u2019]""")
_MISSING = re.compile(r"(?i)no such file|not (?:be )?found|n[o']t exist|no file|not appear to have|ENOENT")
_SETTINGS = re.compile(r"configuration|config file|settings|\.(?:conf|cfg|ini)\b", re.IGNORECASE)
_DISCONNECTED = re.compile(r"SIGPIPE|Broken pipe|Connection reset|agent|[Pp]eer authentication")


def symlink_hint(name: str, grants: Grants) -> str | None:
    """Suggest a grant if a path that the job sees is a symlink to a file that the sandbox hides."""
    if grants.here is None and not os.path.isabs(name):
        return None
    path = os.path.join(grants.here or "/", name)
    target = _find_hidden_target(path, grants, _visible_paths(grants))
    if target is None:
        return None
    return f"{name} points to {target}, which the sandbox hides; grant it as well: --allow-read {shlex.quote(name)}"


def find_symlink_hint(text: str, grants: Grants) -> str | None:
    """Suggest a grant if a file reported as missing is a symlink to a hidden file, or a directory that has one."""
    if not reports_missing_file(text):
        return None
    visible = _visible_paths(grants)
    for path in find_paths(text):
        links = (
            [path, *_list_directory(path)] if any(is_subpath(path, granted) for granted in grants.seen()) else [path]
        )
        found = next(((link, target) for link in links if (target := _find_hidden_target(link, grants, visible))), None)
        if found is not None:
            link, target = found
            siblings = (_find_hidden_target(other, grants, visible) for other in _list_directory(os.path.dirname(link)))
            directory = os.path.dirname(target)
            is_shared = any(other and other != target and os.path.dirname(other) == directory for other in siblings)
            # Suggest a single grant that covers all links (as in a Hugging Face snapshot), but never a home directory
            # or /etc.
            is_narrow = directory.count("/") > 1 and not is_subpath(os.path.expanduser("~"), directory)
            grant = shlex.quote(directory if is_shared and is_narrow else link)
            return f"{link} points to {target}, which the sandbox hides; grant it as well: --allow-read {grant}"
    return None


def config_file_hint(program: str, text: str, grants: Grants) -> str | None:
    """Suggest a grant for a path in /etc that the error mentions or that is named after the failed program."""
    paths = [path for path in find_paths(text) if path.startswith("/etc/")] if reports_missing_file(text) else []
    if program and _SETTINGS.search(text):
        name = glob.escape(os.path.basename(program))
        paths += [path for suffix in ("", "-[0-9]*", ".conf", "rc") for path in glob.glob(f"/etc/{name}{suffix}")]
    if not paths:
        return None
    visible = (*_visible_paths(grants), *(file.target for file in layout.generated_files(network=grants.network)))
    for path in paths:
        if layout.is_public(path) and not any(is_subpath(path, root) for root in visible):
            return f"the sandbox hides {path}; grant it with --allow-read {shlex.quote(path)}"
    return None


def socket_hint(text: str, grants: Grants) -> str | None:
    """If the job was disconnected, explain that the server behind a granted socket does not see it as root."""
    if os.geteuid() != 0 or _DISCONNECTED.search(text) is None:
        return None
    for granted in (*grants.read, *grants.write)[:MAX_PATHS]:
        for path in (granted, *_list_directory(granted)):
            with contextlib.suppress(OSError):
                if stat.S_ISSOCK(os.stat(path).st_mode):
                    return (
                        f"a worker that runs as root connects its jobs to {path} as user {UNPRIVILEGED_ID} (nobody), "
                        "and servers such as ssh-agent accept only their own user; run the worker as an ordinary user "
                        "who owns the socket, or use --isolation minimal"
                    )
    return None


def reports_missing_file(text: str) -> bool:
    return _MISSING.search(text) is not None


def find_paths(text: str) -> list[str]:
    """Return the last few absolute paths in a text, excluding those in the job's working directory."""
    paths = map(os.path.normpath, reversed([*_PATH.findall(text), *_QUOTED_PATH.findall(text)]))
    return [path for path in dict.fromkeys(paths) if not is_subpath(path, WORK)][:MAX_PATHS]


def _list_directory(directory: str) -> list[str]:
    try:
        with os.scandir(directory) as entries:
            return sorted(entry.path for entry in itertools.islice(entries, MAX_ENTRIES))
    except OSError:
        return []


def _visible_paths(grants: Grants) -> set[str]:
    """Return the host paths that the job's sandbox exposes."""
    network = layout.network_binds() if grants.network or grants.hosts else ()
    binds = (*layout.system_binds(), *layout.interpreter_binds(), *network)
    granted = map(os.path.realpath, (*grants.read, *grants.write))
    return {*granted, *(path for b in binds for path in (b.source, b.target))}


def _find_hidden_target(path: str, grants: Grants, visible: set[str]) -> str | None:
    """Return the target of a visible path if it is an existing file that the sandbox hides, otherwise None."""
    if not any(is_subpath(path, root) for root in (layout.SYSTEM, *grants.read, *grants.write)):
        return None
    target = os.path.realpath(path)
    is_visible = target in layout.SYSTEM_PREFIXES or any(is_subpath(target, root) for root in visible)
    return None if is_visible or not os.path.exists(target) else target
