"""Durable execution for LangGraph's graphs and LangChain's agents. It needs the extra ``langgraph``."""

try:
    import langgraph.pregel  # noqa: F401 -- only checks that it is installed
except ImportError as error:
    raise ImportError("blixard.langgraph needs LangGraph; install Blixard with the extra 'langgraph'") from error

from blixard.langgraph.entry import run, run_async

__all__ = ["run", "run_async"]
