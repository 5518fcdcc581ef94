"""Copies files between shared directories and a sandbox, without overwriting the user's changes."""
