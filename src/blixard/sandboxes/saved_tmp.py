"""Keeps a sandbox's ``/tmp`` from a pause to the next run, as an archive in its working copy.

The host never parses the archive. It is outside the working and home directories, so forks and snapshots omit it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from blixard.domain.rules.limits import MIB
from blixard.domain.text.quantities import format_size, plural
from blixard.errors import BlixardError, LimitExceeded
from blixard.sandboxes.agent.messages import MAX_TMP_EXAMPLES, TMP_ARCHIVE, TMP_PACK_SECONDS, TmpReport
from blixard.sandboxes.records import SOCKET_DIR, SandboxRecord
from blixard.system.threads import finish_in_thread

MAX_TMP_BYTES = 256 * MIB
SAVE_SECONDS = TMP_PACK_SECONDS + 5
"""How long saving may delay a pause."""
ARCHIVE_OVERHEAD = 2
"""An archive may be this many times larger than the limit on its files, because of their headers."""
NOT_SAVED = "the last run's files in /tmp could not be saved"
MAX_SHOWN_PATH = 200
logger = logging.getLogger(__name__)


def get_tmp_limit(disk: int) -> int:
    """Return how many bytes of ``/tmp`` a pause keeps. A checkpoint has room for them beside a full disk."""
    return min(MAX_TMP_BYTES, disk // 4)


async def save_tmp(
    directory: Path, chunks: AsyncIterator[bytes], get_report: Callable[[], Awaitable[TmpReport]], max_bytes: int
) -> TmpReport | None:
    """Store the archive that an untrusted agent sends. Return None if that fails, because the pause must continue."""
    partial = directory / SOCKET_DIR / f"{TMP_ARCHIVE}.new"  # No checkpoint includes this directory.
    try:
        async with asyncio.timeout(SAVE_SECONDS):
            await _write_archive(partial, chunks, ARCHIVE_OVERHEAD * max_bytes)
            report = await get_report()
        if report.packed:
            partial.replace(directory / TMP_ARCHIVE)
    except (BlixardError, OSError) as error:
        logger.warning("cannot keep /tmp of sandbox %s: %r", directory.name, error)
        return None
    finally:
        _remove(partial)
        _remove(directory / SOCKET_DIR / TMP_ARCHIVE)
    return report


def describe_loss(record: SandboxRecord, report: TmpReport | None, max_bytes: int) -> str | None:
    """Return what a pause has lost of ``/tmp``. Every viewer sees this, so it names no file that may show a secret."""
    if report is None:
        return NOT_SAVED
    if report.omitted <= 0:
        return None
    paths = [repr(path[:MAX_SHOWN_PATH]) for path in report.examples[:MAX_TMP_EXAMPLES]]
    names = "" if record.may_hold_secrets else f" ({', '.join(paths + ['...'] * (report.omitted > len(paths)))})"
    return (
        f"the pause dropped {plural(report.omitted, 'entry', 'entries')} of /tmp{names}, because it keeps only "
        f"readable files, up to {format_size(max_bytes)}"
    )


async def _write_archive(path: Path, chunks: AsyncIterator[bytes], max_bytes: int) -> None:
    with path.open("wb") as file:
        os.fchmod(file.fileno(), 0o644)  # The agent may be another user.
        async for chunk in chunks:
            if file.tell() + len(chunk) > max_bytes:
                raise LimitExceeded("the archive is too large")
            await finish_in_thread(file.write, chunk)


def offer_tmp(directory: Path) -> bool:
    """Show the archive, if there is one, to the agent that is about to start. Return False if that fails."""
    archive, offered = directory / TMP_ARCHIVE, directory / SOCKET_DIR / TMP_ARCHIVE
    _remove(offered)
    for create in (os.link, shutil.copy):  # Some file systems have no hard links.
        with contextlib.suppress(OSError):
            create(archive, offered)
            return True
    return not archive.exists()


def forget_tmp(directory: Path) -> None:
    """Keep later runs from getting the same archive, which may be outdated or may have killed this run's agent."""
    _remove(directory / TMP_ARCHIVE)


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
