"""Check that a server has a feature, before sending it a field that an older one would ignore."""

from __future__ import annotations

import weakref

from blixard.client.links.link import Link
from blixard.domain.rules.features import FIRST_RELEASES, Feature
from blixard.errors import NotSupportedHere
from blixard.protocol import routes

_known: weakref.WeakKeyDictionary[Link, list[str]] = weakref.WeakKeyDictionary()


async def supports_feature(link: Link, feature: Feature) -> bool:
    """Return whether the server and all nodes of its cluster have a feature. Only a positive result is cached."""
    if feature not in _known.get(link, ()):
        _known[link] = (await link.call(routes.SERVER_FEATURES)).features
    return feature in _known.get(link, ())


async def require_feature(link: Link, feature: Feature, subject: str) -> None:
    """Raise ``NotSupportedHere`` unless ``supports_feature``. ``subject`` names it for users, such as an option."""
    if not await supports_feature(link, feature):
        major, minor = FIRST_RELEASES[feature]
        raise NotSupportedHere(
            f"{subject} requires Blixard {major}.{minor} or later on the server",
            hint="upgrade the server; in a cluster, upgrade every node",
        )
