"""Turns the sandboxes of the server's own host into checkpoints, once ``sandbox.local`` is disabled."""

from __future__ import annotations

import asyncio
import datetime as dt
import functools
import logging
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from blixard.errors import BlixardError, Conflict
from blixard.locks import FileLock
from blixard.sandboxes.fleet.checkpoints import Checkpoints
from blixard.sandboxes.fleet.placement import has_path_grants
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow, SandboxRows
from blixard.sandboxes.host_calls import LOCK
from blixard.sandboxes.records import SandboxRecord, SandboxRecords

if TYPE_CHECKING:
    from blixard.core.services.control_plane import ControlPlane

logger = logging.getLogger(__name__)


async def hand_over(plane: ControlPlane, directory: Path) -> None:
    """Move each sandbox without path grants into the store. It stays local until its checkpoint is committed."""
    try:
        lock = await asyncio.to_thread(FileLock.acquire, directory / LOCK)
    except Conflict:
        logger.warning("local sandboxes are still running; restart the server to move them to workers")
        return
    try:
        records = SandboxRecords(directory, is_owner=True)
        for record in records.list_all():
            if record.ended_at is not None or has_path_grants(record.asked):
                continue
            logger.info("moving sandbox %s into the store", record.id)
            try:
                await _upload(plane, record, records.path(record.id))
            except BlixardError as error:
                logger.warning("sandbox %s stays on this host: %s", record.id, error)
            else:
                await asyncio.to_thread(records.delete, record)
    finally:
        lock.release()


async def _upload(plane: ControlPlane, record: SandboxRecord, directory: Path) -> None:
    rows, row = SandboxRows(plane), SandboxRow(record=msgspec.structs.replace(record, is_awake=False))
    if not await rows.add(row):  # An earlier attempt was interrupted.
        if (await rows.get(row.id)).run:
            return
        await plane.sandbox_rows.delete(row.id)
        await rows.add(row)
    try:
        key = await rows.get_key(row)
        checkpoints = Checkpoints(functools.partial(rows.put_chunk, row.id), plane.blobs.get, key)
        manifest, chunks = await checkpoints.save(directory)
    except BaseException:
        await plane.sandbox_rows.delete(row.id)
        raise
    row.checkpoint, row.run = Checkpoint(manifest, dt.datetime.now(dt.UTC), key is not None), 1
    if not await rows.save(row, chunks=chunks):
        raise Conflict("the sandbox changed while it was uploaded")
