"""Propose other filters when one finds no job."""

from __future__ import annotations

import contextlib

from blixard.errors import InvalidRequest
from blixard.server.dashboard.filter_box import join_words, parse_filter, replace_name
from blixard.server.dashboard.page_request import PageRequest

MAX_NAMES_READ = 1_000
MAX_NAMES_PROPOSED = 5


async def propose_filters(request: PageRequest, text: str) -> list[str]:
    """Return the filter with its loose words as one value, and with the names that contain its name."""
    proposals: list[str] = []
    with contextlib.suppress(InvalidRequest, ValueError):
        if joined := join_words(text):
            parse_filter(joined, request.now)
            proposals.append(joined)
        if name := parse_filter(text, request.now).name:
            proposals += [replace_name(text, other) for other in await find_similar_names(request, name)]
    return proposals


async def find_similar_names(request: PageRequest, name: str) -> list[str]:
    """Return the job names that contain a name, unless jobs have exactly that name."""
    suggest, namespace = request.context.plane.queries.suggest, request.access.namespace
    names = await suggest(namespace, "names", name, MAX_NAMES_PROPOSED)
    names += await suggest(namespace, "names", "", MAX_NAMES_READ)
    similar = [other for other in dict.fromkeys(names) if name.casefold() in other.casefold()]
    return [] if name in names else similar[:MAX_NAMES_PROPOSED]
