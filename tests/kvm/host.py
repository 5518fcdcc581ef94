"""Helpers for tests that administer the outer guest as a user would a server."""

import os
import pwd
import re
import socket
import subprocess
from pathlib import Path

from tests.conformance.hypervisor.rig import NESTED_KERNEL_ARGUMENTS

SERVICE_PAGE = (Path(__file__).parents[2] / "docs/how-to/service.md").read_text()
DATA_DIR = Path("/var/lib/blixard")
HYPERVISORS = ("qemu", "firecracker")
SECONDS = 400
SETTINGS = {
    # A nested guest can starve the server for longer than the default lease, which would kill the guest's job.
    "BLIXARD_LEASES__DURATION": "60s",
    "BLIXARD_VM__KERNEL_ARGUMENTS": NESTED_KERNEL_ARGUMENTS,
    "BLIXARD_VM__DEFAULT_MEMORY": "256MiB",
    "BLIXARD_VM__POOL": "0",
    "BLIXARD_VM__START_TIMEOUT": "180s",
    "BLIXARD_VM__HEALTH_TIMEOUT": "60s",
}


def run(*command, user="root", check=True, cwd="/", seconds=SECONDS, **variables):
    """Run a command as the user, in an environment like that of a login."""
    account = pwd.getpwnam(user)
    environment = {"PATH": os.environ["PATH"], "HOME": account.pw_dir, "XDG_RUNTIME_DIR": f"/run/user/{account.pw_uid}"}
    done = subprocess.run(
        command,
        user=account.pw_uid,
        group=account.pw_gid,
        extra_groups=os.getgrouplist(user, account.pw_gid),
        env=environment | variables,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )
    assert done.returncode == 0 or not check, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


def blixard(*arguments, **options):
    """Run the command as the service user, on the services' data directory."""
    return run("blixard", *arguments, user="blixard", BLIXARD_STORAGE__DATA_DIR=str(DATA_DIR), **SETTINGS, **options)


def documented_command(program):
    return re.search(rf"`({program} [^`]+)`", SERVICE_PAGE)[1].split()


def documented_unit(path):
    """Return the unit that the guide on services tells the reader to save at this path."""
    return re.search(rf"`{re.escape(path)}`.*?```text\n(.*?)```", SERVICE_PAGE, re.DOTALL)[1]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
