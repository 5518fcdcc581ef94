"""A job store without secrets, blobs and limits that remembers events."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from blixard.domain.event import SandboxEvent
from blixard.domain.lease import GrantedSecrets
from blixard.sandboxes.fleet.store import RemoteStore
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.images import SandboxImages


class FakeJobStore(RemoteStore):
    def __init__(self) -> None:
        self.events: list[SandboxEvent] = []
        self.allowed = None

    def add_event(self, event: SandboxEvent) -> None:
        self.events.append(event)

    async def open_secrets(self, namespace: str, names: Sequence[str], hosts: Sequence[str]) -> GrantedSecrets:
        del namespace, hosts
        return GrantedSecrets(values=dict.fromkeys(names, ""))

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        yield digest.encode()

    async def get_allowed(self, namespace):
        del namespace
        return self.allowed


def make_host(*arguments):
    return SandboxHost(*arguments, images=SandboxImages(None, FakeJobStore()))
