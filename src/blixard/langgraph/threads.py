"""Relates a run to the thread in its checkpointer, which runs ahead of the job's history and may have other users."""

from __future__ import annotations

import copy
import functools
from typing import Any, cast  # A checkpointer may have any type of version, and further arguments.

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple

from blixard.errors import UnsafeRun

RUN_MARK = "blixard_run"
"""The key in a checkpoint's metadata that names the run that has stored it."""


class Thread:
    """``saver`` is a copy of the given checkpointer that reports to this object."""

    def __init__(self, saver: BaseCheckpointSaver[Any], thread_id: str, key: str, *, is_shared: bool) -> None:
        self.id = thread_id
        self.key = key
        self.is_shared = is_shared
        self.base: str | None = None
        """The thread's latest checkpoint when the run began."""
        self.namespaces: set[str] = set()
        """Those that have been read. A subgraph with ``checkpointer=False`` is not among them."""
        self.saver = copy.copy(saver)  # LangGraph copies checkpointers in the same way.
        self.saver.__class__ = _add_reports(cast("Any", type(saver)))
        vars(self.saver)["blixard_thread"] = self

    def locate(self, namespace: str = "") -> RunnableConfig:
        return {"configurable": {"thread_id": self.id, "checkpoint_ns": namespace}}

    def check(self, latest: CheckpointTuple | None) -> bool:
        """Return whether the run has stored a checkpoint. Raises ``UnsafeRun`` if the thread is no longer its own."""
        if latest is not None and latest.metadata.get(RUN_MARK) == self.key:
            return True
        if (latest and latest.checkpoint["id"]) == self.base:
            return False
        if latest is None:
            raise self.make_loss_error()
        raise UnsafeRun(
            f"another run has advanced the thread {self.id!r} since this one began",
            hint="submit the jobs of a thread with one sequence=..., so that each waits for the one before it",
        )

    def make_loss_error(self) -> UnsafeRun:
        return UnsafeRun(
            f"the checkpointer has lost the thread {self.id!r} since this run began",
            hint="use a checkpointer that every worker shares and that outlives a process, such as PostgreSQL's",
        )


def has_finished(task_id: str, step: int, latest: CheckpointTuple | None) -> bool:
    """Return whether a task will be skipped, given the latest checkpoint of its graph."""
    if latest is None:
        return False
    channels = {channel for task, channel, _ in latest.pending_writes or () if task == task_id}
    return latest.metadata.get("step", -1) >= step or bool(channels - WRITES_IDX_MAP.keys())


@functools.cache
def _add_reports(base: Any) -> Any:
    """A subclass keeps all optional methods of a checkpointer, which a proxy would have to list."""

    class Reporting(base):  # type: ignore[misc]  # the class is known only now
        blixard_thread: Thread

        def get_tuple(self, config: RunnableConfig) -> Any:
            self.blixard_thread.namespaces.add(_get_namespace(config))
            return super().get_tuple(config)

        async def aget_tuple(self, config: RunnableConfig) -> Any:
            self.blixard_thread.namespaces.add(_get_namespace(config))
            return await super().aget_tuple(config)

        def put(self, config: RunnableConfig, *args: Any, **kwargs: Any) -> Any:
            if self._needs_check(config):
                self.blixard_thread.check(super().get_tuple(self.blixard_thread.locate()))
            return super().put(config, *args, **kwargs)

        async def aput(self, config: RunnableConfig, *args: Any, **kwargs: Any) -> Any:
            if self._needs_check(config):
                self.blixard_thread.check(await super().aget_tuple(self.blixard_thread.locate()))
            return await super().aput(config, *args, **kwargs)

        def _needs_check(self, config: RunnableConfig) -> bool:
            return self.blixard_thread.is_shared and not _get_namespace(config)

    return Reporting


def _get_namespace(config: RunnableConfig) -> str:
    return str(config["configurable"].get("checkpoint_ns", ""))
