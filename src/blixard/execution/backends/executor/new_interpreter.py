"""Runs an executor in a new interpreter, where a fork of the zygote cannot safely run a job's code."""

from __future__ import annotations

import os
import socket
import sys
from typing import NoReturn

from blixard.execution.backends.packets import create_memfd
from blixard.execution.backends.zygote.messages import Launch, encode
from blixard.launch import module_command


def start(channel: socket.socket, launch: Launch) -> NoReturn:
    """Replace this process with an interpreter that has the zygote's options and takes over the channel."""
    descriptors = channel.fileno(), create_memfd(encode(launch))
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)
    command = module_command(__name__, "-I", "-X", "utf8")
    os.execv(command[0], [*command, *map(str, descriptors)])  # noqa: S606 -- this interpreter


if __name__ == "__main__":
    from blixard.execution.backends.executor.image import resume

    resume(*map(int, sys.argv[1:]))
