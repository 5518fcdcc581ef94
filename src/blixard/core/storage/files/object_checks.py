"""Find the operations that an object store refuses, although it accepts writes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable

import obstore
from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import ObjectStore

from blixard.errors import StoreUnavailable

CHECK_SECONDS = 2.0
_ABSENT = "blixard-absent"
"""A key that is never written, so that the check deletes nothing."""
_DENIED = re.compile(r"status (code: )?40[13]|AccessDenied")
_UNSUPPORTED = re.compile(r"status (code: )?(405|501)|NotImplemented")
_LIST_HINT = "allow the credentials to list the bucket (s3:ListBucket)"
_BULK_HINT = "if the service lacks DeleteObjects, set AWS_DISABLE_BULK_DELETE=true and restart"


async def find_refusal(store: ObjectStore, existing: str) -> StoreUnavailable | None:
    """Try to read, list and delete, and return an error that names what is refused. ``existing`` is an object's key.

    An outage is not a refusal. Any viewer can read the error, so it omits the URL and the service's messages.
    """

    async def list_absent() -> None:
        await obstore.list(store, prefix=_ABSENT).collect_async()

    checks = {
        "read objects": _try(obstore.head_async(store, existing), "allow the credentials to read (s3:GetObject)"),
        "report that an object is missing": _try(obstore.head_async(store, _ABSENT), _LIST_HINT),
        "list objects": _try(list_absent(), _LIST_HINT),
        "delete objects": _try(
            obstore.delete_async(store, _ABSENT), "allow the credentials to delete (s3:DeleteObject)", _BULK_HINT
        ),
    }
    hints = await asyncio.gather(*checks.values())
    refused = {operation: hint for operation, hint in zip(checks, hints, strict=True) if hint}
    if not refused:
        return None
    return StoreUnavailable(
        f"the object store refuses to {' or '.join(refused)}", hint="; ".join(dict.fromkeys(refused.values()))
    )


async def _try(request: Awaitable[object], if_denied: str, if_unsupported: str = "") -> str:
    """Return the hint that applies to a request's refusal, or an empty string."""
    try:
        await asyncio.wait_for(request, CHECK_SECONDS)
    except PermissionDeniedError, UnauthenticatedError:
        return if_denied
    except (BaseError, OSError) as error:
        if _UNSUPPORTED.search(str(error)):
            return if_unsupported
        if _DENIED.search(str(error)):
            return if_denied
    return ""


def find_hint(error: Exception) -> str | None:
    """Return advice for the error of a deletion that the service does not implement."""
    return _BULK_HINT if _UNSUPPORTED.search(str(error)) and "delete" in str(error).lower() else None
