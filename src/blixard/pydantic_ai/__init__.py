"""Durable execution for the agents of Pydantic AI. It needs the extra ``pydantic-ai``."""

try:
    import pydantic_ai.durable_exec  # noqa: F401 -- only checks that it is installed
except ImportError as error:
    raise ImportError("blixard.pydantic_ai needs Pydantic AI; install Blixard with the extra 'pydantic-ai'") from error

from blixard.pydantic_ai.durability import BlixardDurability
from blixard.pydantic_ai.waits import resolve_external_event

__all__ = ["BlixardDurability", "resolve_external_event"]
