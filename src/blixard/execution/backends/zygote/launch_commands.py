"""The entry point of a zygote that runs only commands."""

from blixard.execution.backends.zygote.server import read_arguments, serve_commands

if __name__ == "__main__":
    serve_commands(*read_arguments())
