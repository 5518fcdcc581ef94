"""Collects the dependency files of an image, which uv interprets on a worker."""
