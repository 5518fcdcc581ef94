"""The reasons why a store deletes no blobs. Any viewer can read them, so they omit the URL and the service's errors."""

from __future__ import annotations

from blixard.domain.text.quantities import format_duration
from blixard.protocol.troubles import BLOB_MARKER_FAILS, BLOBS_CLAIM_PENDING, BLOBS_CONTESTED, BLOBS_NOT_OWNED, Trouble

_TAKE_OVER = (
    "if no other store still uses that URL, run `blixard store takeover`; otherwise give this store a URL of its own"
)
UNCLAIMED = Trouble(
    code=BLOBS_NOT_OWNED,
    text="No blobs are deleted, because storage.blob_url has no owner, and this store is restored, is a copy, or "
    "found unknown blobs there",
    unblock=_TAKE_OVER,
)
CONTESTED = Trouble(
    code=BLOBS_CONTESTED,
    text="No blobs are deleted, because storage.blob_url is contested: two stores have used it, or a store was "
    "started from a disk snapshot",
    unblock="stop any copy or give it another URL, then run `blixard store takeover` on the store that remains",
)
CORRUPT = Trouble(
    code=BLOB_MARKER_FAILS,
    text="No blobs are deleted, because the object `owner` under storage.blob_url is corrupt",
    unblock=_TAKE_OVER,
)
UNVERIFIED = Trouble(
    code=BLOB_MARKER_FAILS,
    text="No blobs are deleted, because the owner of storage.blob_url cannot be checked",
    unblock="see the error in the log, check that the credentials can read and write `owner` and `contested/` under "
    "that URL, and run `blixard prune`",
)


def describe_owner(owner: str, own_id: str, *, is_contested: bool) -> Trouble:
    other = "another copy of this store" if owner == own_id else f"another store ({owner})"
    effect = "now deletes none either" if is_contested else "may delete this store's blobs"
    text = f"No blobs are deleted, because storage.blob_url belongs to {other}, which {effect}"
    return Trouble(code=BLOBS_NOT_OWNED, text=text, unblock=_TAKE_OVER)


def describe_delay(seconds: float) -> Trouble:
    return Trouble(
        code=BLOBS_CLAIM_PENDING,
        text=f"No blobs are deleted for another {format_duration(seconds)}, because storage.blob_url already held "
        "blobs when this store claimed it",
        unblock="wait, or run `blixard store takeover` if no other store uses that URL",
    )
