"""The operating system calls that differ between Linux and macOS. See DESIGN.md.

Each function selects its call by the platform, never because another call failed.
"""
