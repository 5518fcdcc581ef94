"""The interface through which a backend leases a VM for one job."""

from __future__ import annotations

import asyncio
from typing import Protocol

import msgspec

from blixard.domain.requirements import VmMode
from blixard.errors import NotEnoughMemory
from blixard.execution.backends.vm_disks import NO_DISKS, VmDisks
lazy from blixard.execution.vm.agent_link import AgentLink

DEFAULT_IMAGE = "default"


class VmRequirements(msgspec.Struct, frozen=True, kw_only=True):
    """A job's requirements for its VM. ``memory_mb`` includes the guest's own overhead."""

    namespace: str
    memory_mb: int
    image: str = DEFAULT_IMAGE
    vcpus: int = 1
    network: bool = False
    mode: VmMode = VmMode.EPHEMERAL
    labels: dict[str, str] = {}
    job_id: str = ""
    """Shown in VM listings."""
    disks: VmDisks = NO_DISKS


class TooLarge(NotEnoughMemory):
    """The request exceeds the host's total memory limit for VMs, so waiting cannot help."""


class VmLease(Protocol):
    """An idle, running VM whose agent has responded and received fresh entropy, the time and its identity."""

    @property
    def id(self) -> str: ...

    @property
    def pid(self) -> int:
        """See ``Machine.pid``."""

    @property
    def link(self) -> AgentLink: ...

    @property
    def lost(self) -> asyncio.Future[str]:
        """Completes with the cause as soon as the VM exits or is found dead. Holders must not cancel it."""


class VmLeaser(Protocol):
    """Leases VMs. Only the holder of a lease runs jobs on its VM, but ``vm exec`` may run programs there too."""

    async def acquire(self, need: VmRequirements) -> VmLease:
        """Lease a VM, starting or waiting for one as needed. Cancellation withdraws the request cleanly.

        Raises ``ImageNotFound``, ``NotSupportedHere``, ``NotEnoughMemory`` (``TooLarge`` if the request can never fit),
        ``MachineLost`` or ``VmUnavailable``.
        """

    async def release(self, lease: VmLease, *, broken: bool) -> None:
        """Release a lease. Idempotent.

        An ephemeral VM is destroyed before this returns, and a service VM is kept for reuse. Pass ``broken`` if the VM
        is lost or its state is unknown, to destroy it regardless of its mode.
        """
