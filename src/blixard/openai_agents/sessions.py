"""A session's reads and writes as steps, so that a replay sees the history as it was, and adds nothing twice."""

from __future__ import annotations

import functools
import weakref
from typing import Any  # Sessions share only a protocol.

from agents import OpenAIConversationsSession, SQLiteSession, is_openai_responses_compaction_aware_session
from pydantic_core import to_jsonable_python

from blixard.agents.attempt import get_attempt
from blixard.openai_agents.scope import Scope, intercept, unscoped

_LABELS = {
    "get_items": "read session",
    "add_items": "add to session",
    "pop_item": "remove from session",
    "clear_session": "clear session",
}
_WRITES_IN_MEMORY: weakref.WeakKeyDictionary[object, set[object]] = weakref.WeakKeyDictionary()
"""The writes that each session in memory has seen. It may be as new as the attempt, or have outlived the last one."""


def intercept_session(cls: type) -> None:
    for name in _LABELS:
        intercept(cls, name, functools.partial(_call, name))


def check_session(scope: Scope, session: Any) -> None:
    if is_openai_responses_compaction_aware_session(session):
        scope.refuse("a session that compacts itself", "pass its underlying session, and compact in a step of your own")
    if isinstance(session, OpenAIConversationsSession):
        try:
            _ = session.session_id
        except ValueError:
            scope.refuse("a session that has no conversation yet", "create it in a step, and pass its conversation_id")


async def _call(name: str, scope: Scope, session: Any, method: Any, /, *args: Any, **kwargs: Any) -> Any:
    check_session(scope, session)
    key = await scope.make_key(name)
    is_in_memory = isinstance(session, SQLiteSession) and str(session.db_path) == ":memory:"
    writes = _WRITES_IN_MEMORY.setdefault(session, set()) if is_in_memory and name != "get_items" else None

    async def call() -> object:
        is_done = name == "add_items" and await _has_items(session, *args, **kwargs)
        result = None if is_done else await method(*args, **kwargs)
        if writes is not None:
            writes.add(key)
        return to_jsonable_python(result)

    result = await get_attempt().step(f"{scope.run.name}: {_LABELS[name]}", key, unscoped(call))
    if writes is not None and key not in writes:
        await unscoped(call)()
    return result


async def _has_items(session: Any, items: list[Any], **options: object) -> bool:
    """A crash may have come between a write and the record of its step."""
    return bool(items) and await session.get_items(limit=len(items), **options) == items
