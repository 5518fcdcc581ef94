"""Find the VMs on this host. Commands reach them through their workers' control sockets."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.cli.invocation import Invocation
from blixard.cli.output import note, prompt
from blixard.domain.requirements import JobRequirements
from blixard.domain.vm import VmView
from blixard.errors import Conflict, ServerUnreachable, VmNotFound
from blixard.system.platforms import IS_LINUX
lazy from blixard.cli.views.build_view import show_build
lazy from blixard.execution.vm.control import ControlClient
lazy from blixard.execution.vm.image.builder import ensure_default_image
lazy from blixard.execution.vm.image.store import ImageStore
lazy from blixard.execution.vm.owner import CONTROL, live_owners
lazy from blixard.infrastructure.vms import FIRECRACKER, find_missing_for_vms, hypervisor_name

RESPONSE_TIMEOUT = 10.0


class LocalVm(msgspec.Struct, frozen=True):
    """A VM and a client for its worker."""

    vm: VmView
    client: ControlClient


def vm_directory(invocation: Invocation) -> Path:
    settings = invocation.config.settings
    return settings.vm.directory or settings.storage.data_dir / "vm"


async def find_vms(directory: Path) -> list[LocalVm]:
    """Return the VMs of all workers that use this directory, oldest first, skipping workers that have exited."""
    clients = [ControlClient(owner / CONTROL) for owner in live_owners(directory / "run")]
    responses = await asyncio.gather(*(_list_vms(client) for client in clients))
    found = [LocalVm(vm, client) for client, vms in zip(clients, responses, strict=True) for vm in vms]
    return sorted(found, key=lambda item: (item.vm.created_at, item.vm.id))


async def _list_vms(client: ControlClient) -> list[VmView]:
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT):
            return await client.vms()
    except ServerUnreachable:
        return []
    except TimeoutError:
        note(f"the worker of {client.path.parent} is not responding, so its VMs are not listed")
        return []


async def find_vm(directory: Path, name: str) -> LocalVm:
    """Return the VM with this id, id prefix or job id.

    Raises ``VmNotFound``, or ``Conflict`` if the prefix is ambiguous.
    """
    found = await find_vms(directory)
    matches = [item for item in found if name in {item.vm.id, item.vm.job_id}]
    matches = matches or [item for item in found if item.vm.id.startswith(name)]
    if not matches:
        raise VmNotFound(name)
    if len(matches) > 1:
        raise Conflict(
            f"{len(matches)} virtual machines match the id prefix {name!r}",
            hint="use a longer prefix",
        )
    return matches[0]


def ensure_image(invocation: Invocation, requirements: JobRequirements) -> bool:
    """Build the default image if the job needs it and it is missing. Return False if the user declines.

    This applies only in embedded mode; a server's worker builds the image on demand. The user is asked only on a
    terminal.
    """
    if invocation.is_served or not IS_LINUX:
        return True

    settings = invocation.config.settings
    store = ImageStore(vm_directory(invocation) / "images")
    name = requirements.image or settings.vm.image
    if name in store.names() or name != "default" or find_missing_for_vms(settings):
        return True  # Either the image exists, or the job's error will explain why it does not.
    if not confirm(
        "The first virtual machine needs a guest image. Building it takes about a minute and downloads 100 MB from "
        "Debian. Build it now?"
    ):
        return False
    build_image(invocation)
    step_reporter(invocation.quiet)(
        "starting the first virtual machine: this takes about 30 seconds; later VMs are cloned from it"
    )
    return True


def build_image(invocation: Invocation) -> str:
    """Build or update the default image, and return its digest."""
    needs_vsock = hypervisor_name(invocation.config.settings) == FIRECRACKER
    with show_build(quiet=invocation.quiet) as progress:
        return ensure_default_image(
            ImageStore(vm_directory(invocation) / "images"), progress, needs_vsock=needs_vsock
        ).digest


def confirm(question: str) -> bool:
    """Ask for confirmation on a terminal. Return True if there is no terminal."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return True
    return prompt(f"{question} [Y/n]") in {"", "y", "yes"}


def step_reporter(quiet: bool) -> Callable[[str], None]:
    return (lambda text: None) if quiet else note
