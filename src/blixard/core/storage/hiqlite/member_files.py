"""The files that tie a node's number to one Raft log. All functions do blocking I/O, and none needs the binding."""

from __future__ import annotations

import shutil
from pathlib import Path

from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.system.filesystem import sync_path, write_private

MEMBER_MARKER = "member"
"""The file in the store that names the member which owns the log. Releases before 0.8 left it empty."""
_VOTE = "logs/meta.hql"
_ENGINE_FILES = ("logs", "state_machine", "running", MEMBER_MARKER)
_REMAINS = "former-node-"


def has_log(settings: NodeSettings) -> bool:
    """Return whether the store has the Raft log and the vote with which this node became a member."""
    store = settings.data_dir
    is_own = _read_owner(store) in ("", str(settings.node_id))
    return is_own and (store / _VOTE).exists() and any(store.glob("logs/*.wal"))


def has_lost_log(settings: NodeSettings) -> bool:
    """Return whether the node has had a log under its number, and lacks it now. Node 1 is created with one."""
    store = settings.data_dir
    has_run = settings.node_id == 1 or _get_outer_marker(store).exists() or _read_owner(store) is not None
    return has_run and not has_log(settings)


def record_membership(settings: NodeSettings) -> None:
    """Record that the node has become a member with the log in its store. Idempotent."""
    store = settings.data_dir
    if _read_owner(store) != str(settings.node_id):
        write_private(store / MEMBER_MARKER, str(settings.node_id).encode())
    if not _get_outer_marker(store).exists():
        write_private(_get_outer_marker(store), b"")


def clear_membership(store: Path) -> None:
    """Record that a node with an empty store has not yet run under its number."""
    _get_outer_marker(store).unlink(missing_ok=True)
    sync_path(store.parent)


def move_remains(settings: NodeSettings) -> Path | None:
    """Move what is left of the engine's files to a subdirectory of the store, and return it, if there are any.

    They replace the remains of an earlier loss. The store itself stays, because it may be a mount point.
    """
    store = settings.data_dir
    names = [name for name in _ENGINE_FILES if (store / name).exists()]
    if not names:
        return None
    target = store / f"{_REMAINS}{settings.node_id}"
    for earlier in store.glob(f"{_REMAINS}*"):
        is_interrupted_move = earlier == target and not any((target / name).exists() for name in names)
        if not is_interrupted_move:
            shutil.rmtree(earlier)
    target.mkdir(mode=0o700, exist_ok=True)
    for name in names:
        (store / name).rename(target / name)
    sync_path(store)
    return target


def _read_owner(store: Path) -> str | None:
    try:
        return (store / MEMBER_MARKER).read_text(errors="replace")
    except FileNotFoundError:
        return None


def _get_outer_marker(store: Path) -> Path:
    """Return the file that shows that the node has run. It is outside the store, so that it outlasts it."""
    return store.with_name(f"{store.name}.founded")
