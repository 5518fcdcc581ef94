"""Low-level access to the host and the interpreter: files, locks, processes, memory and the installation.

Where Linux and macOS differ, a function selects its call by the platform, never because another call failed. See
DESIGN.md.
"""
