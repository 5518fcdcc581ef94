"""Durable execution for OpenAI's Agents SDK. It needs the extra ``openai-agents``."""

try:
    import agents.run_state  # noqa: F401 -- only checks that it is installed
except ImportError as error:
    raise ImportError(
        "blixard.openai_agents needs OpenAI's Agents SDK; install Blixard with the extra 'openai-agents'"
    ) from error

from blixard.openai_agents.runner import DurableRunner, StreamedRun

__all__ = ["DurableRunner", "StreamedRun"]
