"""The keys of dashboard forms that were sent, with their outcomes."""

from __future__ import annotations

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text
from blixard.core.storage.statements import Repository


class SentForm(msgspec.Struct, frozen=True):
    """``outcome`` is None while the action runs. ``claimed_at`` is in epoch microseconds."""

    request: str
    outcome: str | None
    claimed_at: int


class FormKeyRepository(Repository):
    async def claim(self, digest: str, request: str, now: int, keep_seconds: int) -> bool:
        """Take a key, and return False if it is taken. Keys that are older than ``keep_seconds`` are forgotten."""
        old: Params = {"before": now - keep_seconds * 1_000_000}
        new: Params = {"digest": digest, "request": request, "now": now}
        changed = await self._database.transaction(
            [(self._sql["delete_old_form_keys"], old), (self._sql["claim_form_key"], new)]
        )
        return changed[1] > 0

    async def find(self, digest: str) -> SentForm | None:
        rows = await self._database.read(self._sql["find_form_key"], {"digest": digest})
        return SentForm(as_text(rows[0][0]), as_optional_text(rows[0][1]), as_int(rows[0][2])) if rows else None

    async def answer(self, digest: str, outcome: str) -> None:
        await self._database.write(self._sql["answer_form_key"], {"digest": digest, "outcome": outcome})

    async def release(self, digest: str) -> None:
        await self._database.write(self._sql["release_form_key"], {"digest": digest})
