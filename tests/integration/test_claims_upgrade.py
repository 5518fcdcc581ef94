"""A control plane of release 0.4 keeps claiming from a store that this release has migrated under it."""

import asyncio
import json
from asyncio.subprocess import PIPE
from collections import Counter

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from tests.conformance.services import worker as scripted
from tests.support import previous_release
from tests.support.lanes import check_lanes

OLD_PLANE = """
import asyncio, json, runpy, sys
from pathlib import Path
from types import SimpleNamespace
from blixard import Limit, LimitRule, Share
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase

async def main(scripted):
    stores = SqliteDatabase(Path("blixard.db")), LocalBlobStore(Path("blobs")), LocalLogStore(Path("logs"))
    plane = build_control_plane(*stores, ControlPlaneConfig())
    await plane.open()
    await plane.limits.set("default", "each", LimitRule(concurrency=1, rate="1000/s"))
    await plane.limits.set_queue("default", "mail", LimitRule(concurrency=1))
    await plane.maintenance.prune_now()  # This loses the queue's limit.
    await scripted.submit(plane, 9, spec=scripted.make_spec("mail", queue="mail"), priority=-1)
    worker = scripted.ScriptedWorker(plane, "session_old")
    await worker.register()
    for keys in range(4, 10):
        for key in map(str, range(keys)):
            spec = scripted.make_spec(key, share=Share(key), limits=(Limit("each", key),))
            await scripted.submit(plane, 2, spec=spec)
        reply = await worker.sync(want=2)
        print(json.dumps([reply.specs[job.spec].name for job in reply.claimed]), flush=True)
        sys.stdin.readline()
        for job in reply.claimed:
            await worker.finish(job.ref)
    await plane.close()

asyncio.run(main(SimpleNamespace(**runpy.run_path(sys.argv[1]))))
"""


async def test_both_releases_share_limits(tmp_path):
    command = [previous_release.python("0.4.0"), "-I", "-c", OLD_PLANE, scripted.__file__]
    old = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stdin=PIPE, stdout=PIPE)
    line = await old.stdout.readline()
    database = SqliteDatabase(tmp_path / "blixard.db")
    files = (LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs"))
    plane = build_control_plane(database, *files, ControlPlaneConfig())
    try:
        await plane.open()
        worker = scripted.ScriptedWorker(plane)
        await worker.register()
        for keys in range(4, 10):
            running = Counter(json.loads(line))
            assert running.total() == 2
            reply = await worker.sync(want=50)
            running.update(reply.specs[job.spec].name for job in reply.claimed)
            assert running == Counter(["mail", *map(str, range(keys))])
            await check_lanes(database)
            for job in reply.claimed:
                await worker.finish(job.ref)
            old.stdin.write(b"\n")
            line = await old.stdout.readline()
    finally:
        old.stdin.close()
        await old.communicate()
        await plane.close()
    assert old.returncode == 0
