"""Persistent sandboxes with maximum isolation."""
