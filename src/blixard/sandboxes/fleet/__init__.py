"""Persistent sandboxes on workers: their rows, the links to the workers, and checkpoints."""
