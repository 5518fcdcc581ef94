"""Policy for the host access that jobs get on workers shared by several namespaces."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from blixard.domain.grants import Grants
from blixard.domain.requirements import Isolation
from blixard.domain.rules.namespaces import SharedGrants, is_default
from blixard.domain.rules.placement import applies_restrictions
from blixard.domain.spec import JobSpec, get_effective_grants
from blixard.domain.worker import WorkerOffer
from blixard.errors import Forbidden
from blixard.protocol.workers import StoreLocation
lazy from blixard.core.storage.repositories.all import Repositories
lazy from blixard.core.storage.repositories.teams.namespaces import StoredNamespace

NO_GRANTS = Grants()


class SharedHostPolicy:
    def __init__(self, repositories: Repositories) -> None:
        self._repositories = repositories

    async def get_allowed(self, namespace: str) -> SharedGrants | None:
        """Return a namespace's current permissions, or None if it is unrestricted."""
        return _allowed_grants(namespace, await self._repositories.namespaces.find(namespace))

    async def find_default_paths(self, *, local: bool) -> SharedGrants | None:
        """Return the paths that a caller other than an owner may request in ``default``, or None if any is allowed.

        The result is also None if ``default`` is restricted, because ``get_allowed`` then applies to everyone.
        """
        return await self._repositories.namespaces.find_guarded_default(local=local)

    async def list_specs(self, namespace: str, ids: Sequence[str]) -> list[JobSpec]:
        """Return the specs of the jobs that exist, usually once each."""
        slices = self._repositories.jobs.find_in_slices(namespace, ids)
        return list({id(job.spec): job.spec async for jobs in slices for job in jobs}.values())

    async def find_denied_permission(self, namespace: str, isolation: Isolation, grants: Grants) -> str:
        """Describe, for users, the first permission that is denied on shared hosts; empty if all are allowed.

        The ``default`` namespace is unrestricted until an owner restricts it.
        """
        allowed = await self.get_allowed(namespace)
        return "" if allowed is None else allowed.find_denied_permission(isolation, grants)

    async def find_forbidden(self, namespace: str, specs: Mapping[int, JobSpec]) -> dict[int, str]:
        """Map the id of each spec that is no longer allowed on shared hosts to its first denied permission.

        This happens when a namespace's permissions are reduced after submission. The store is read only if a spec has
        grants or minimal isolation.
        """
        requests = {key: (spec.requirements.isolation, get_effective_grants(spec)) for key, spec in specs.items()}
        requests = {
            key: request
            for key, request in requests.items()
            if request[0] is Isolation.MINIMAL or request[1] != NO_GRANTS
        }
        if not requests:
            return {}
        allowed = _allowed_grants(namespace, await self._repositories.namespaces.find_local(namespace))
        if allowed is None:
            return {}
        return {
            key: excess for key, request in requests.items() if (excess := allowed.find_denied_permission(*request))
        }

    async def get_created_at(self, namespace: str) -> int:
        """Return when a namespace was created, or 0 for ``default``, which cannot be deleted."""
        stored = None if is_default(namespace) else await self._repositories.namespaces.find(namespace)
        return 0 if stored is None else stored.created_at

    async def has_dedicated_workers(self, namespace: str) -> bool:
        """Return whether the namespace has a dedicated worker, which may give its jobs full host access."""
        return any(
            not applies_restrictions(worker.offer) and worker.offer.app is None
            for worker in await self._repositories.sessions.list_live(namespace)
        )

    async def check(self, namespace: str, isolation: Isolation, grants: Grants) -> None:
        """Raise ``Forbidden`` if this isolation level or these grants are not allowed on a shared host."""
        if excess := await self.find_denied_permission(namespace, isolation, grants):
            raise _forbidden_error(namespace, excess)

    async def check_dedicated_workers(self, namespace: str, excess: str) -> None:
        """Raise ``Forbidden`` unless the namespace has a dedicated worker."""
        if not await self.has_dedicated_workers(namespace):
            raise _forbidden_error(namespace, excess)


def locate_store(offer: WorkerOffer, data_dir: Path | None, find_id: Callable[[], str | None]) -> StoreLocation | None:
    """Return the store that a worker must check for before it gives jobs full host access, or None if it is exempt."""
    if data_dir is None or applies_restrictions(offer) or offer.app or offer.submitter:
        return None
    return StoreLocation(str(data_dir.absolute()), find_id())


def _allowed_grants(namespace: str, stored: StoredNamespace | None) -> SharedGrants | None:
    """Return a namespace's permissions on shared hosts, or None if it is unrestricted."""
    if is_default(namespace) and (stored is None or not stored.is_restricted):
        return None
    return SharedGrants() if stored is None else stored.grants


def _forbidden_error(namespace: str, excess: str) -> Forbidden:
    return Forbidden(
        f"namespace {namespace} is not allowed to use the following on shared hosts: {excess}",
        hint="remove the option, or start a worker with a token for this namespace where it cannot open the server's "
        f"data; an owner can allow paths and hosts: `blixard namespace set {namespace} --help`",
    )
