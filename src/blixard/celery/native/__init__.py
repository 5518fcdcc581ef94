"""Connects Celery's worker to its jobs, and the transport to the server's topics."""
