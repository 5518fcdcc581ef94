"""Compare the marker in the object store with the claim in the database, and write both."""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from typing import Annotated

import msgspec
from msgspec.structs import replace

from blixard.core.services.core import Core
from blixard.core.services.guards.blobs import alerts
from blixard.core.services.maintenance.config import DAY
from blixard.core.storage.files.object_blobs import ObjectBlobStore
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.maintenance.blob_claim import BlobClaim, BlobClaimRepository
from blixard.core.storage.repositories.maintenance.store_facts import ORIGIN, Origin
from blixard.errors import BlobNotFound
from blixard.protocol.troubles import Trouble

MARKER = "owner"
CONTESTED = "contested"
"""The prefix of objects that each void one claim. A flag in the marker could be lost to a concurrent advance."""
CLAIM_DELAY_SECONDS = DAY
"""The time that other users of a nonempty prefix get to contest a new claim."""
MAX_STAMPS = 256
"""A write to the marker is still recognized after this many later writes have overtaken it."""
SAMPLE_SIZE = 20
"""The referenced blobs that a store looks for in a prefix that is new to it."""


class Marker(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the object ``owner``."""

    store: str
    claim: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]+\Z")]
    stamp: str = ""
    """The counter and a random suffix, because two clones would count alike."""
    deletes_from: int = 0
    is_takeover: bool = False


class Ownership:
    """Any number of a store's processes may call these methods concurrently. They raise ``Unavailable``."""

    def __init__(self, core: Core, blobs: ObjectBlobStore, url: str) -> None:
        self.is_in_use = False
        """Whether this process serves from the prefix or uploads to it."""
        self._hold = core.hold
        self._claims = BlobClaimRepository(core.database, STATEMENTS)
        self._blobs = blobs
        self._clock = core.clock
        self._cluster = core.cluster
        self._location = hashlib.sha256(url.rstrip("/").encode()).hexdigest()[:16]
        self._first_references: list[str] | None = None

    async def load_claim(self, *, dry_run: bool = False) -> BlobClaim:
        """Return this store's claim. For a new store or URL, decide whether it is eligible, and record that."""
        store_id = self._cluster.get_store_id()
        while True:
            old = await self._claims.find_claim()
            if old is not None and (old.store, old.location) == (store_id, self._location):
                return old
            own = old if old is not None and old.store == store_id else None
            claim = BlobClaim(
                id=own.id if own else _new_claim_id(),  # The new URL may lead to the same marker.
                store=store_id,
                location=self._location,
                is_eligible=await self._is_eligible(copied=None if own else old),
                counter=old.counter + 1 if old else 0,
                stamps=own.stamps if own else (),
            )
            if dry_run or await self._claims.replace_claim(claim):
                return claim

    async def check(self, *, advance: bool = False, dry_run: bool = False) -> Trouble | None:
        """Return why this store must not delete, or None if it may. Claim or contest the prefix as necessary."""
        while True:
            claim = await self.load_claim(dry_run=dry_run)
            try:
                found = await self._read_marker()
            except ValueError:
                return alerts.CORRUPT
            has_unknown_stamp = found is not None and found.stamp not in claim.stamps
            if has_unknown_stamp and (await self.load_claim(dry_run=dry_run)).counter != claim.counter:
                continue  # Another process of this store may have written it.
            if found is None and not claim.is_eligible:
                return alerts.UNCLAIMED
            marker = found or await self._create_marker(claim)
            is_contested = await self._blobs.read_marker(f"{CONTESTED}/{marker.claim}") is not None
            if marker.claim != claim.id and (marker.is_takeover or not claim.is_eligible):
                is_contested = is_contested or (not dry_run and await self._contest_if_in_use(marker))
                return alerts.describe_owner(marker.store, claim.store, is_contested=is_contested)
            if is_contested:
                return alerts.CONTESTED
            if has_unknown_stamp:
                if not dry_run:
                    await self._void(marker)
                return alerts.CONTESTED
            must_write = not dry_run and (advance or found is None)
            if not must_write or await self._advance(claim, marker):
                delay = (marker.deletes_from - self._clock.now()) / 1e6
                return alerts.describe_delay(delay) if delay > 0 else None

    async def take_over(self) -> str | None:
        """Become the owner without a delay, and return the previous owner's ID if it is known."""
        previous = None
        with contextlib.suppress(ValueError):
            previous = await self._read_marker()
        if previous is not None:
            await self._void(previous)  # Its owner may be about to write the marker again.
        while True:
            claim = replace(await self.load_claim(), id=_new_claim_id(), is_eligible=True, stamps=())
            if await self._advance(claim, Marker(store=claim.store, claim=claim.id, is_takeover=True)):
                return previous.store if previous else None

    async def _is_eligible(self, *, copied: BlobClaim | None) -> bool:
        """``copied`` is the claim of the store from which this one was copied."""
        if await self._claims.find(ORIGIN, Origin) is not None:
            return False
        if copied is not None:
            return copied.location != self._location and await self._blobs.is_empty()
        if self._first_references is None:  # If the requests below fail, later uploads must not count as evidence.
            self._first_references = await self._claims.sample_references(SAMPLE_SIZE)
        if await self._blobs.is_empty():
            return True
        for digest in self._first_references:
            with contextlib.suppress(BlobNotFound):
                await self._blobs.stat_object(digest)
                return True
        return False

    async def _read_marker(self) -> Marker | None:
        """Raises ``ValueError`` if the marker is corrupt."""
        content = await self._blobs.read_marker(MARKER)
        try:
            return None if content is None else msgspec.json.decode(content, type=Marker)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error

    async def _create_marker(self, claim: BlobClaim) -> Marker:
        deletes_from = 0 if await self._blobs.is_empty() else self._clock.now() + int(CLAIM_DELAY_SECONDS * 1e6)
        return Marker(store=claim.store, claim=claim.id, deletes_from=deletes_from)

    async def _advance(self, claim: BlobClaim, marker: Marker) -> bool:
        """Write a new stamp to the database and then to the marker. Return False if ``claim`` is outdated."""
        counter = claim.counter + 1
        stamp = f"{counter}-{secrets.token_hex(4)}"
        # The marker's stamp stays known, however many of the following writes fail.
        kept = [old for old in claim.stamps[:-MAX_STAMPS] if old == marker.stamp]
        stamps = (*kept, *claim.stamps[-MAX_STAMPS:], stamp)
        if not await self._claims.replace_claim(replace(claim, counter=counter, stamps=stamps)):
            return False
        await self._blobs.write_marker(MARKER, msgspec.json.encode(replace(marker, stamp=stamp)))
        return True

    async def _contest_if_in_use(self, marker: Marker) -> bool:
        """Keep another store from deleting this store's blobs, and return whether its claim is now void."""
        if not self.is_in_use or await self._hold.exists():  # A restore drill must not stop production's cleanup.
            return False
        await self._void(marker)
        return True

    async def _void(self, marker: Marker) -> None:
        await self._blobs.write_marker(f"{CONTESTED}/{marker.claim}", self._cluster.get_store_id().encode())


def _new_claim_id() -> str:
    return secrets.token_hex(8)
