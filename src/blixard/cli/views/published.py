"""Show the values that a job has published."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from blixard.domain.text.spec_text import truncate_json
from blixard.errors import NotSupportedHere
lazy from blixard.client.async_client import AsyncClient

SHOWN_CHARACTERS = 200


async def read_published(client: AsyncClient, job_id: str, *, reads_all: bool) -> tuple[dict[str, msgspec.Raw], bool]:
    """Return the first page of a job's values or all of them, and whether there are more."""
    try:
        page = await client.published(job_id)
    except NotSupportedHere:  # No job has published anything on such a server.
        return {}, False
    values = dict(page.values)
    while reads_all and page.next_after is not None:
        page = await client.published(job_id, after=page.next_after)
        values |= page.values
    return values, page.next_after is not None


def describe_published(values: Mapping[str, msgspec.Raw], *, has_more: bool) -> list[str]:
    rows = [f"  {key}: {truncate_json(bytes(value), SHOWN_CHARACTERS)}" for key, value in values.items()]
    return ["", "published", *rows, *(["  … more keys; --all lists them"] if has_more else [])] if rows else []
