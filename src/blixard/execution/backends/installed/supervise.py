"""Runs the supervisor of an app's process. Processes are started too rarely to be worth the memory of a zygote."""

from __future__ import annotations

import os
import sys

from blixard.execution.backends.zygote.messages import Role
from blixard.execution.backends.zygote.session_supervisor import create_supervisor

if __name__ == "__main__":
    worker, control, launch, channel = map(int, sys.argv[1:])
    # Only the standard streams survive the exec, so the channel is passed as standard input. Output joins the log.
    streams = {Role.STDIN: channel, Role.STDOUT: os.dup(2), Role.STDERR: os.dup(2)}
    create_supervisor({Role.CONTROL: control, Role.LAUNCH: launch, **streams}, None).run(worker)
