"""Lets only one store delete from a prefix in an object store. ``DESIGN.md`` describes the protocol."""
