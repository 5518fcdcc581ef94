"""Refuses ``--data-dir`` together with a server that does not use that directory."""

from __future__ import annotations

import sys
from pathlib import Path

from blixard.client.links.http_link import HttpLink, ServerAddress
from blixard.config.layers import COMMAND_LINE
from blixard.errors import ConfigError, StoreUnavailable
from blixard.protocol.system import LIVE
lazy from blixard.core.cluster.store_lookup import find_store_id
lazy from blixard.embedded.client import is_served


class NamedDirectoryLink(HttpLink):
    """A link that opens only if its server uses ``data_dir``. ``source`` is the layer that names the server.

    It compares the stores' IDs, because the address may be that of a proxy or of another node.
    """

    def __init__(self, address: ServerAddress, data_dir: Path, source: str) -> None:
        super().__init__(address)
        self._data_dir = data_dir
        self._source = source

    async def open(self) -> None:
        await super().open()
        try:
            await self._check_directory()
        except BaseException:
            await self.close()
            raise

    async def _check_directory(self) -> None:
        if store_id := _identify(self._data_dir):
            await self.call(LIVE)
            # A node's copy and a disk's snapshot have the ID of their original, but no server.
            if self._stores.latest == store_id and is_served(self._data_dir):
                return
        is_flag = self._source == COMMAND_LINE
        raise ConfigError(
            f"--data-dir is {self._data_dir}, but {'--server' if is_flag else self._source} selects "
            f"{self._address.url}, which does not use that directory",
            hint=f"for the directory, {'omit --server' if is_flag else 'set BLIXARD_SERVER='}; "
            "for the server, omit --data-dir",
        )


def _identify(data_dir: Path) -> str | None:
    """Return the ID of the store in a directory, or None if it has none that this user can read."""
    if sys.platform == "win32":
        return None

    try:
        return find_store_id(data_dir)
    except StoreUnavailable:
        return None
