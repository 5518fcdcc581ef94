"""A node's real server, which also takes calls to its services as JSON lines, and answers them as they are done.

Started as ``python -m tests.cluster.jobs.node_program OPTIONS``, also with the code of the previous release.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import sys
from pathlib import Path
from typing import Any

import blixard_hiqlite
import msgspec

from blixard.cli.commands.system.serve import _idle_worker
from blixard.config.app_config import AppConfig
from blixard.core.cluster import readmission
from blixard.core.cluster.formation import Formation
from blixard.core.cluster.service import NodeClusterService
from blixard.core.services.clock import SystemClock
from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.maintenance import passes
from blixard.core.storage.database import Statement
from blixard.core.storage.hiqlite.database import HiqliteDatabase
from blixard.core.storage.repositories.cluster import ClusterRepository
from blixard.errors import BlixardError
from blixard.infrastructure import ProductionInfrastructureFactory
from blixard.server.api.server import Server
from blixard.telemetry import configure_logging
from tests.cluster.jobs.defects import SERVER_DEFECTS
from tests.cluster.jobs.door import carry_out


class Options(msgspec.Struct, kw_only=True):
    """``switches`` is a directory with a file for each active defect, and for each step after which to freeze."""

    settings: dict[str, Any]
    switches: str
    clock_offset: float
    entries_until_snapshot: int
    founds: bool = False


class OffsetClock(SystemClock):
    """A machine whose wall clock is wrong; the other clocks are nobody's to set."""

    def __init__(self, seconds: float) -> None:
        self._offset = int(seconds * 1e6)

    def now(self) -> int:
        return super().now() + self._offset


class Factory(ProductionInfrastructureFactory):
    """Gives the wrong clock only to the queue, since a host with such a clock could not join."""

    clock_offset = 0.0
    _clock = SystemClock()

    def create_clock(self):
        return self._clock

    def create_control_plane(self):
        self._clock = OffsetClock(self.clock_offset)
        self.plane = super().create_control_plane()
        return self.plane

    def _create_cluster_service(self, database, clock):
        del clock
        return super()._create_cluster_service(database, SystemClock())


class Program:
    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane

    # Any: whoever asks knows what each operation returns.
    async def _carry(self, request: dict[str, Any]) -> Any:
        database = self._plane.database
        cluster = self._plane.cluster
        match request["operation"]:
            case "status":
                return await database.status()
            case "view":
                return await cluster.view()
            case "alerts":
                return [alert.code for alert in await cluster.find_alerts()]
            case "history":
                return await cluster.read_history()
            case "compare":
                return await cluster.compare_histories()
            case "remove":
                return await cluster.remove(request["node_id"], leave_two=True)
            case "write":
                return [await database.write(Statement("write", request["sql"])) for _ in range(request["times"])]
            case _:
                return await carry_out(self._plane, request)

    async def answer(self, request: dict[str, Any]) -> None:
        try:
            answer: dict[str, Any] = {"value": await self._carry(request)}
        except BlixardError as error:
            answer = {"error": error.code, "message": error.message}
        say({"id": request["id"], **answer})


def say(message: dict[str, Any]) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


def observe_engine(options: Options) -> None:
    """Log the number with which each engine starts, and whether it leads as the only voter."""
    start = blixard_hiqlite.start
    tasks = []

    async def watch(node):
        try:
            while True:
                status = await node.status()
                if status["state"] == "leader" and sum(votes for *_, votes in status["members"]) == 1:
                    print("engine leads alone", file=sys.stderr, flush=True)
                    return
                await asyncio.sleep(0.1)  # sleep: the engine announces no change of its state
        except blixard_hiqlite.HiqliteError:
            return

    async def observed(settings):
        print(f"engine starts as {settings['node_id']}.", file=sys.stderr, flush=True)
        node = await start({**settings, "logs_until_snapshot": options.entries_until_snapshot})
        tasks.append(asyncio.create_task(watch(node)))
        return node

    blixard_hiqlite.start = observed


def set_traps(options: Options) -> None:
    """Freeze this process after a step of a readmission, if it is the first to take the step's file."""
    switches = Path(options.switches)

    def trap(step, function):
        def freeze(result):
            try:
                (switches / step).rename(switches / f"frozen-{os.getpid()}")
            except FileNotFoundError:
                return result
            os.kill(os.getpid(), signal.SIGSTOP)
            return result

        async def awaited(*arguments):
            return freeze(await function(*arguments))

        def called(*arguments, **keywords):
            return freeze(function(*arguments, **keywords))

        return awaited if inspect.iscoroutinefunction(function) else called

    functions = {
        "removed": (HiqliteDatabase, "remove_member"),
        "renumbered": (ClusterRepository, "replace"),
        "moved aside": (readmission, "move_remains"),
        "saved": (readmission, "save_identity"),
        "promoted": (HiqliteDatabase, "set_voters"),
    }
    if not Path(options.settings["storage.data_dir"], "store/logs").exists():
        functions["joined"] = (HiqliteDatabase, "_start")
    for step, (owner, name) in functions.items():
        setattr(owner, name, trap(step, getattr(owner, name)))


def hold_promotions(switch: Path) -> None:
    """Keep learners from getting a vote while the file exists."""
    promote_learners = NodeClusterService.promote_learners
    is_held = switch.exists

    async def promote(service):
        return {} if is_held() else await promote_learners(service)

    NodeClusterService.promote_learners = promote


async def main(options: Options) -> None:
    """Serve until standard input ends, then leave at once: a good end of a node takes the engine ten seconds."""
    switches = Path(options.switches)
    settings = AppConfig.load_with_layers(options.settings, environment={}, directory=switches).settings
    configure_logging("info", "text")
    observe_engine(options)
    set_traps(options)
    hold_promotions(switches / "no promotion")
    passes.COMPARE_HISTORIES_SECONDS = 1.0  # A false alarm gets more chances.
    for name, install in SERVER_DEFECTS.items():
        if (switches / name).exists():
            install((switches / name).exists)
    if options.founds:
        await Formation(settings, SystemClock())._create()
    factory = Factory(settings, serves=True)
    factory.clock_offset = options.clock_offset
    server = Server(settings, factory, worker=_idle_worker(settings))
    await server.start()
    say({"ready": True})
    program = Program(factory.plane)
    reader = asyncio.StreamReader(limit=1 << 26)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async with asyncio.TaskGroup() as group:
        group.create_task(server.wait_for_failure())
        while line := await reader.readline():
            group.create_task(program.answer(msgspec.json.decode(line)))
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(msgspec.json.decode(sys.argv[1], type=Options)))
