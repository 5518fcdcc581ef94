"""The database's half of the proof that a store owns a prefix in an object store."""

from __future__ import annotations

import msgspec

from blixard.core.storage.repositories.maintenance.store_facts import StoreFactRepository
from blixard.core.storage.repositories.rows import first_column

FACT = "blob_claim"


class BlobClaim(msgspec.Struct, frozen=True, kw_only=True):
    """A store's relation to the prefix of ``storage.blob_url``."""

    id: str
    """Random. A takeover replaces it, which separates the store from all of its clones."""
    store: str
    location: str
    """The digest of the URL for which ``is_eligible`` was decided."""
    is_eligible: bool
    """Whether the store may claim the prefix, or contest another's claim."""
    counter: int
    stamps: tuple[str, ...] = ()
    """The latest values that this store has written to the marker, or was about to write."""


class BlobClaimRepository(StoreFactRepository):
    async def find_claim(self) -> BlobClaim | None:
        return await self.find(FACT, BlobClaim)

    async def replace_claim(self, claim: BlobClaim) -> bool:
        """Store a claim if its counter directly follows the stored one, and return whether it does."""
        text = msgspec.json.encode(claim).decode()
        return bool(await self._database.write(self._sql["replace_blob_claim"], {"name": FACT, "value": text}))

    async def sample_references(self, most: int) -> list[str]:
        """Return the digests of some referenced blobs."""
        return first_column(await self._database.read(self._sql["sample_referenced_blobs"], {"most": most}))
