"""A checkpointer that keeps its threads in memory, and stores each change as a step."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Any  # A graph's state may hold any value.

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.types import ERROR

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
        if entry.kind == "thread":
            return self._restore_thread(entry.values)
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

    def export_thread(self, latest: CheckpointTuple) -> Iterator[list[Any]]:
        """Yield the checkpoints of earlier runs that this one may read, which another process would lack."""
        place = latest.config["configurable"]
        for namespace in list(self.storage[place["thread_id"]]):
            saved = self.get_tuple({"configurable": {"thread_id": place["thread_id"], "checkpoint_ns": namespace}})
            # A namespace with a task's id is read again only while that task is pending.
            if saved and (":" not in namespace or saved.metadata.get("parents", {}).get("") == place["checkpoint_id"]):
                yield from self._export_history(saved)

    def _export_history(self, latest: CheckpointTuple) -> Iterator[list[Any]]:
        """A ``DeltaChannel`` is rebuilt from the writes since its last snapshot, so it needs the ancestors too."""
        missing = latest.checkpoint["channel_versions"].keys() & latest.metadata.get(
            "counters_since_delta_snapshot", ()
        )
        saved: CheckpointTuple | None = latest
        while saved is not None:
            place = [saved.config["configurable"][key] for key in _PLACE]
            parent = saved.parent_config and saved.parent_config["configurable"]["checkpoint_id"]
            writes = [
                [task, index, channel, self.serde.loads_typed(value), path]
                for (task, index), (_, channel, value, path) in self.writes.get(tuple(place), {}).items()
            ]
            yield [place, parent, saved.checkpoint, saved.metadata, writes]
            missing -= saved.checkpoint["channel_values"].keys()
            saved = self.get_tuple(saved.parent_config) if missing and saved.parent_config else None

    def _restore_thread(self, part_ids: list[str]) -> None:
        for (thread_id, namespace, key), parent, checkpoint, metadata, writes in map(self._log.parts.load, part_ids):
            if key in self.storage[thread_id][namespace]:
                continue
            config: RunnableConfig = {"configurable": dict(zip(_PLACE, (thread_id, namespace, parent), strict=True))}
            super().put(config, checkpoint, metadata, checkpoint["channel_versions"])
            for task, index, channel, value, path in writes:
                self.writes[thread_id, namespace, key][task, index] = task, channel, self.serde.dumps_typed(value), path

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
        # LangGraph's checkpointers also keep only the text of a node's error.
        values = [
            (key, repr(each) if key == ERROR and isinstance(each, BaseException) else each) for key, each in writes
        ]
        self._store(self._name_task(task_id), "writes", config, values, task_id, task_path)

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
