"""What an app's process exchanges with its worker in addition to the executor's packets."""

from __future__ import annotations

READY_TAG = b"r"
"""To the worker, followed by the app's name: the lifespan has been entered."""
RUN_SERVICES = b"s"
STOP = b"x"
"""To the process: exit the lifespan, then exit."""
UNKNOWN_FUNCTION = -1
"""The exit code of a call whose function the app does not declare."""
