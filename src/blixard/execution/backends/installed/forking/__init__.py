"""Forks each attempt of a workflow from a template: a process that has imported the app. See ../DESIGN.md."""
