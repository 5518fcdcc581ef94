"""Kills the server, workers and job processes of a fault test."""

from __future__ import annotations

import random
from collections import Counter

import psutil

from blixard.protocol.jobs import StatsView
from tests.faults.plant import Plant
from tests.support.processes import depth_below, descendants
from tests.waiting import until

WORKER_PROGRAM = "blixard.execution.worker.program"
ZYGOTE_PROGRAM = "blixard.execution.backends.zygote.launch"
KINDS = ("server", "local worker", "remote worker", "zygote", "supervisor", "job")


class Killer:
    """Finds victims among the processes of a plant, kills them, and starts again what nobody else does."""

    def __init__(self, site: Plant, chance: random.Random) -> None:
        self.hits: Counter[str] = Counter()
        self._site = site
        self._chance = chance
        self.server = site.serve()
        self.remote = site.work("remote")

    def kill(self, kind: str) -> None:
        """Kill one process of this kind with SIGKILL, waiting for one to appear."""
        assert self.server.poll() is self.remote.poll() is None, "a server or worker ended by itself"
        until(lambda: self._victims(kind), f"there is a {kind} to kill after {self.hits}")
        victims = self._victims(kind)
        if not victims:  # gone in that moment
            self.kill(kind)
            return
        victim = self._chance.choice(victims)
        try:
            victim.kill()
        except psutil.NoSuchProcess:  # it ended in that moment: take another one
            self.kill(kind)
            return
        self.hits[kind] += 1
        self._restart(victim.pid)

    def _victims(self, kind: str) -> list[psutil.Process]:
        match kind:
            case "server":
                return [psutil.Process(self.server.pid)]
            case "remote worker":
                return [psutil.Process(self.remote.pid)]
            case "local worker":
                return self._local_workers()
        below = self._below_workers()
        zygotes = [p for p in below if _runs(p, ZYGOTE_PROGRAM) and not _runs(_parent(p), ZYGOTE_PROGRAM)]
        return [process for process in below if _kind_of(process, zygotes) == kind]

    def _local_workers(self) -> list[psutil.Process]:
        return [p for p in descendants(self.server.pid) if _runs(p, WORKER_PROGRAM)]

    def _below_workers(self) -> list[psutil.Process]:
        workers = [*self._local_workers(), psutil.Process(self.remote.pid)]
        return [process for worker in workers for process in descendants(worker.pid)]

    def _restart(self, victim: int) -> None:
        if victim == self.server.pid:
            self.server.wait()
            self.server = self._site.serve()
        if victim == self.remote.pid:
            self.remote.wait()
            self.remote = self._site.work("remote")


def _kind_of(process: psutil.Process, zygotes: list[psutil.Process]) -> str:
    """Tell by the place in the tree: worker, zygote, supervisors, and all below is jobs and what runs them."""
    if process in zygotes:
        return "zygote"
    depth = max((depth_below(process, zygote.pid) for zygote in zygotes), default=0)
    return {0: "", 1: "supervisor"}.get(depth, "job")


def _runs(process: psutil.Process | None, program: str) -> bool:
    try:
        return process is not None and any(word.endswith(program) for word in process.cmdline())
    except psutil.NoSuchProcess:
        return False


def _parent(process: psutil.Process) -> psutil.Process | None:
    try:
        return process.parent()
    except psutil.NoSuchProcess:
        return None


def is_done(stats: StatsView) -> bool:
    return not any(count for state, count in stats.jobs.items() if state in {"pending", "claimed", "in_progress"})
