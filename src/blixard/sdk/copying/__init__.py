"""Copies of files and directories between this host and a sandbox."""
