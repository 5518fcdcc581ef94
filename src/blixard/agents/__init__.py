"""What the adapters for agent frameworks share. Applications use it to list and answer the requests of any agent."""

from blixard.agents.approvals import answer, list_requests

__all__ = ["answer", "list_requests"]
