"""A checkpointer that keeps its threads in memory, and stores each change as a step."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any  # A graph's state may hold any value.

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import ChannelVersions, Checkpoint, CheckpointMetadata, get_checkpoint_metadata
from langgraph.checkpoint.memory import InMemorySaver

from blixard.langgraph.log import Entry, RunLog
from blixard.langgraph.parts import Reference

_PLACE = ("thread_id", "checkpoint_ns", "checkpoint_id")


class StepSaver(InMemorySaver):
    """Shares its threads with ``memory``, if the graph has such a checkpointer. ``name_task`` labels a task's id."""

    def __init__(self, log: RunLog, name_task: Callable[[str], str], memory: InMemorySaver | None = None) -> None:
        super().__init__(serde=log.parts)
        if memory is not None:
            vars(self).update(vars(memory))
        self._log = log
        self._name_task = name_task
        self._resolve = Reference if memory is None else log.parts.load

    def apply(self, entry: Entry) -> Any:
        """Make the change that an entry describes, if it is one of this class."""
        if entry.kind == "delete":
            return super().delete_thread(entry.data)
        if entry.kind not in {"checkpoint", "writes"}:
            return None
        place, *arguments = self._log.parts.load(entry.values[0])
        config: RunnableConfig = {"configurable": place}
        values = list(zip(entry.data, map(self._resolve, entry.values[1:]), strict=True))
        if entry.kind == "writes":
            return super().put_writes(config, values, *arguments)
        checkpoint, metadata, versions = arguments
        checkpoint["channel_values"] = dict(values)
        return super().put(config, checkpoint, metadata, versions)

    def _store(
        self, label: str, kind: str, config: RunnableConfig, values: Sequence[tuple[str, Any]], *arguments: object
    ) -> Any:
        place = {key: value for key, value in config["configurable"].items() if key in _PLACE}
        channels = [channel for channel, _ in values]
        return self.apply(self._log.append(label, kind, channels, [(place, *arguments), *(each for _, each in values)]))

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        changed = [item for item in checkpoint["channel_values"].items() if item[0] in new_versions]
        arguments = {**checkpoint, "channel_values": {}}, get_checkpoint_metadata(config, metadata), new_versions
        stored: RunnableConfig = self._store("checkpoint", "checkpoint", config, changed, *arguments)
        return stored

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self._store(self._name_task(task_id), "writes", config, list(writes), task_id, task_path)

    def delete_thread(self, thread_id: str) -> None:
        self.apply(self._log.append("delete the thread", "delete", thread_id))

    # These use threads because a graph may run synchronous and asynchronous subgraphs at once, which share the log.

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        return await asyncio.to_thread(self.put, config, checkpoint, metadata, new_versions)

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await asyncio.to_thread(self.put_writes, config, writes, task_id, task_path)

    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)
