"""Refuse a worker whose app already runs on another database, as when two Django projects have the same name."""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.domain.text.spellings import make_printable
from blixard.domain.worker import DATABASE_NAMES_LABEL, DATABASES_LABEL, DIRECTORY_LABEL, WorkerOffer
from blixard.errors import InvalidRequest, Unavailable


async def check_databases(core: Core, namespace: str, session: str, offer: WorkerOffer, token: str) -> None:
    """Close a new session and raise ``InvalidRequest`` if an earlier, live worker of its app has other databases.

    A killed worker stays listed until its lease expires, so only a renewal since this registration proves that one is
    alive. Until then this raises ``Unavailable``, and the worker repeats its registration, which keeps its first time.
    """
    if DATABASES_LABEL not in offer.labels:
        return
    sessions = core.repositories.sessions
    stored = await sessions.find(session)
    if stored is None:
        return
    began = stored.session.registered_at
    others = [
        other
        for other in await sessions.list_live(namespace)
        if (other.registered_at, other.id) < (began, session) and _has_other_databases(offer, other.offer)
    ]
    if not others:
        return
    other = max(others, key=lambda each: each.seen_at)
    conflict = (
        f"the app {offer.app} of the project in {_get_directory(offer)} already has the worker {other.name}, whose "
        f"project in {_get_directory(other.offer)} uses another database"
    )
    if other.seen_at <= began:
        raise Unavailable(f"{conflict}; checking whether that worker is alive")
    await sessions.close(namespace, session, core.clock.now(), token=token)
    hint = 'give each project its own "app" in the OPTIONS of TASKS; if the database has moved, stop that worker first'
    raise InvalidRequest(f"{conflict}, so each would run the other's tasks", field="app", hint=hint)


def _has_other_databases(new: WorkerOffer, earlier: WorkerOffer) -> bool:
    """One database in common is enough, since a deploy may add or remove others.

    The earlier worker's empty label proves nothing, because its database may have been migrated since.
    """
    for label in (DATABASES_LABEL, DATABASE_NAMES_LABEL):
        theirs = set(earlier.labels.get(label, "").split())
        if new.app == earlier.app and theirs and label in new.labels and theirs.isdisjoint(new.labels[label].split()):
            return True
    return False


def _get_directory(offer: WorkerOffer) -> str:
    return make_printable(offer.labels.get(DIRECTORY_LABEL, "an unknown directory"))
