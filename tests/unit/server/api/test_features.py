"""A server offers a feature only if every node has it, and a client checks before it relies on one."""

from __future__ import annotations

import asyncio
import enum

import pytest

from blixard import __version__
from blixard.client.links.features import require_feature, supports_feature
from blixard.client.links.link import Link
from blixard.domain.rules.features import FIRST_RELEASES, RELEASED_FEATURES, Feature, has_feature, parse_release
from blixard.errors import NotSupportedHere
from blixard.protocol.system import ServerFeatures
from tests.unit.server.api.harness import open_api


class Server(Link):
    def __init__(self):
        self.features = []
        self.calls = 0

    async def send(self, request):
        self.calls += 1
        return ServerFeatures(features=self.features)


@pytest.fixture
def feature(monkeypatch):
    """A feature of 0.10, because ``Feature`` has no member in a release that adds none."""
    features = enum.StrEnum("Feature", ["EXAMPLE"])
    monkeypatch.setattr("blixard.core.services.cluster.Feature", features)
    monkeypatch.setitem(FIRST_RELEASES, features.EXAMPLE, (0, 10))
    return features.EXAMPLE


def test_only_features_of_this_release_are_gated():
    assert dict.fromkeys(Feature, parse_release(__version__)) == FIRST_RELEASES


def test_versions_compare_as_numbers(feature):
    assert [has_feature(version, feature) for version in ("0.9.9", "", "0.10.0", "1.0")] == [False, False, True, True]


async def test_one_old_node_withholds_a_feature(tmp_path, monkeypatch, feature):
    async with open_api(tmp_path) as api:
        assert (await api.client.get("/features")).json() == {"features": [*RELEASED_FEATURES, feature]}
        await api.plane.cluster.require_feature(feature, "the option")

        monkeypatch.setattr(api.plane.cluster, "list_versions", lambda: asyncio.sleep(0, {1: __version__, 2: "0.9.0"}))
        assert (await api.client.get("/features")).json() == {"features": [*RELEASED_FEATURES]}
        with pytest.raises(NotSupportedHere, match=r"the option is unavailable while node 2 runs Blixard 0\.9\.0"):
            await api.plane.cluster.require_feature(feature, "the option")


async def test_client_notices_an_upgrade(feature):
    server = Server()
    with pytest.raises(NotSupportedHere, match=r"the option requires Blixard 0\.10"):
        await require_feature(server, feature, "the option")
    server.features = ["of a later release", feature.value]
    await require_feature(server, feature, "the option")
    assert await supports_feature(server, feature)
    assert server.calls == 2
