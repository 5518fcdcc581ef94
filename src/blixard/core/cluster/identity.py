"""A node's identity, which ``blixard cluster init`` and ``join`` write to its data directory.

A data directory that contains ``cluster.json`` belongs to a cluster node, and its jobs are in the replicated store
under ``store/``. Any other data directory is standalone.
"""

from __future__ import annotations

import datetime as dt
from pathlib import Path

import msgspec

from blixard.core.storage.hiqlite.settings import Member, NodeSettings, TlsFiles
from blixard.errors import ConfigError, Conflict, StoreUnavailable
from blixard.protocol.cluster import NodeAddresses
from blixard.system.filesystem import make_private_directory, remove_group_access, write_private

FILE_NAME = "cluster.json"
STORE_NAME = "store"
FIRST_NODE = 1
"""The id of the node that bootstraps the cluster. All other nodes join it."""
FORMAT = 1
"""Version of the file format. A file with a higher version was written by a newer Blixard and is rejected."""
_READABLE_BY_OTHERS = 0o077


class Secrets(msgspec.Struct, frozen=True, kw_only=True):
    """Secrets shared by all nodes of a cluster. ``repr`` hides them."""

    raft: str
    api: str

    def __repr__(self) -> str:
        return "Secrets(…)"


class Certificates(msgspec.Struct, frozen=True, kw_only=True):
    """Paths of the CA's and this node's PEM certificates and keys, relative to the data directory."""

    authority: str = "tls/authority.crt"
    authority_key: str = "tls/authority.key"
    certificate: str = "tls/node.crt"
    key: str = "tls/node.key"


class ClusterIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of one cluster node.

    ``nodes`` lists the nodes known when the file was written, including this one; the list in the store is
    authoritative. ``listen`` is the address that all three ports bind to. If ``tls`` is None, traffic is unencrypted,
    which is allowed only if all addresses are loopback addresses.
    """

    format: int = FORMAT
    cluster_id: str
    cluster_name: str
    node_id: int
    nodes: tuple[NodeAddresses, ...]
    listen: str
    secrets: Secrets
    tls: Certificates | None
    made_by: str
    """The Blixard version that wrote the file."""
    made_at: dt.datetime

    @property
    def local_node(self) -> NodeAddresses:
        return next(node for node in self.nodes if node.id == self.node_id)

    @property
    def peers(self) -> list[NodeAddresses]:
        return [node for node in self.nodes if node.id != self.node_id]

    @property
    def scheme(self) -> str:
        return "http" if self.tls is None else "https"

    @property
    def url(self) -> str:
        """The URL at which clients and workers reach this node."""
        return self.get_node_url(self.local_node)

    def get_node_url(self, node: NodeAddresses) -> str:
        return f"{self.scheme}://{node.http}"


def load_identity(data_dir: Path) -> ClusterIdentity | None:
    """Load the identity of the node that owns a data directory, or return None if the directory is standalone.

    Raises ``ConfigError`` if the file is corrupt, was written by a newer Blixard or is accessible to other users, and
    ``StoreUnavailable`` if it cannot be read.
    """
    path = data_dir / FILE_NAME
    try:
        content = path.read_bytes()
        remove_group_access(path)
        mode = path.stat().st_mode
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise StoreUnavailable(
            f"{path} cannot be read: {error.strerror}", hint="run the command as the owner of the file"
        ) from error
    if mode & _READABLE_BY_OTHERS:
        raise ConfigError(f"{path} contains secrets and is readable by other users", hint=f"chmod 600 {path}")
    identity = _decode(path, content)
    if identity.node_id not in [node.id for node in identity.nodes]:
        raise _corruption_error(path, f"node {identity.node_id} is missing from the node list")
    return identity


def save_identity(data_dir: Path, identity: ClusterIdentity, *, replace: bool = False) -> None:
    """Write the identity atomically and durably, readable only by its owner.

    Raises ``Conflict`` if the file exists and ``replace`` is not set, or ``StoreUnavailable`` if it cannot be written.
    """
    make_private_directory(data_dir)
    path = data_dir / FILE_NAME
    content = msgspec.json.format(msgspec.json.encode(identity), indent=2) + b"\n"
    try:
        write_private(path, content, replace=replace)
    except FileExistsError as error:
        raise Conflict(
            f"{data_dir} already belongs to a cluster node", hint="use a separate data directory for each node"
        ) from error
    except OSError as error:
        raise StoreUnavailable(f"{path} cannot be written: {error.strerror}") from error


def store_settings(identity: ClusterIdentity, data_dir: Path) -> NodeSettings:
    """Return the settings for the node's store under ``data_dir``."""
    tls = identity.tls
    return NodeSettings(
        node_id=identity.node_id,
        members=tuple(Member(id=node.id, raft=node.raft, api=node.api) for node in identity.nodes),
        data_dir=data_dir / STORE_NAME,
        raft_secret=identity.secrets.raft,
        api_secret=identity.secrets.api,
        listen="[::]" if identity.listen == "::" else identity.listen,  # The engine appends the port.
        is_learner=identity.node_id != FIRST_NODE,
        tls=None
        if tls is None
        else TlsFiles(
            certificate=data_dir / tls.certificate, key=data_dir / tls.key, authority=data_dir / tls.authority
        ),
    )


def _decode(path: Path, content: bytes) -> ClusterIdentity:
    try:
        found = msgspec.json.decode(content, type=_Format)
        if found.format > FORMAT:
            raise ConfigError(
                f"{path} was written by a newer version of Blixard ({found.made_by})",
                hint=f"run Blixard {found.made_by} or newer on this directory",
            )
        return msgspec.json.decode(content, type=ClusterIdentity)
    except msgspec.DecodeError as error:
        raise _corruption_error(path, str(error)) from error


class _Format(msgspec.Struct):
    format: int
    made_by: str


def _corruption_error(path: Path, reason: str) -> ConfigError:
    return ConfigError(
        f"{path} is corrupt: {reason}", hint="restore it from a backup of this node, or join the cluster again"
    )
