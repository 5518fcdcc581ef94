"""Embedded mode: a client that uses a data directory without a server, and runs its own worker. See DESIGN.md."""
