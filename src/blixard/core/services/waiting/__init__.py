"""Wakes each long poll only for its own subject."""
