"""Startup settings of a cluster node."""

from __future__ import annotations

from pathlib import Path

import msgspec

from blixard.errors import ConfigError

KIB = 1024
MIB = 1024 * KIB
MIN_SECRET_LENGTH = 16
LOG_FILE_BYTES = 16 * MIB
"""Size of each Raft log file."""
MAX_OPERATION_BYTES = 32 * MIB
"""Maximum size of a write. It is sent in 256 KiB chunks."""
HEARTBEAT_SECONDS = 0.25
ELECTION_SECONDS = (0.7, 0.9)


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster node. ``raft`` and ``api`` are ``host:port`` addresses used only by the other nodes."""

    id: int
    raft: str
    api: str


class TlsFiles(msgspec.Struct, frozen=True, kw_only=True):
    """PEM files with the node's certificate and key, and the only CA that it trusts."""

    certificate: Path
    key: Path
    authority: Path


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one node.

    ``members`` lists all nodes, including this one; once the node has joined, the cluster's own list takes precedence.
    Node 1 bootstraps a cluster, and may be removed later. The secrets are the same on all nodes and never change.
    """

    node_id: int
    members: tuple[Member, ...]
    data_dir: Path
    raft_secret: str
    api_secret: str
    listen: str = "127.0.0.1"
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    """Heartbeat interval. It is also the time in which a majority must confirm the leader for a read."""
    election_seconds: tuple[float, float] = ELECTION_SECONDS
    """A follower starts an election after the longer time plus a random time in this range without a heartbeat."""
    entries_until_snapshot: int = 5_000
    """Log entries between the snapshots of a small database. See ``native/hiqlite/src/snapshots.rs``."""
    tls: TlsFiles | None = None
    is_learner: bool = False
    """Join without a vote, until promoted by ``set_voters``. An existing member keeps its vote."""
    may_found: bool = False
    """Whether the node may start with neither a log nor a running peer, which on node 1 creates a cluster."""

    @property
    def leader_loss_seconds(self) -> float:
        """The maximum seconds until a follower notices a lost leader. The engine checks every 1.5 heartbeats."""
        return 2 * self.election_seconds[1] + 1.5 * self.heartbeat_seconds

    @property
    def timeout_factor(self) -> float:
        """The factor by which a heartbeat that is longer than the default extends the timeouts of calls."""
        return max(1.0, self.heartbeat_seconds / HEARTBEAT_SECONDS)

    def with_heartbeat(self, seconds: float) -> NodeSettings:
        """Return these settings with another heartbeat interval, and election timeouts in proportion to it."""
        shortest, longest = (each * seconds / HEARTBEAT_SECONDS for each in ELECTION_SECONDS)
        return msgspec.structs.replace(self, heartbeat_seconds=seconds, election_seconds=(shortest, longest))


def check_settings(settings: NodeSettings) -> None:
    """Raise ``ConfigError`` if a setting is invalid."""
    ids = [member.id for member in settings.members]
    if len(set(ids)) != len(ids):
        raise ConfigError("duplicate cluster member id", hint="give each node a unique id")
    if settings.node_id not in ids:
        raise ConfigError(f"node {settings.node_id} is not among the members {sorted(ids)}")
    is_bootstrapping = len(ids) == 1 and not settings.data_dir.exists()
    if is_bootstrapping and 1 not in ids:
        raise ConfigError("no member has the id 1", hint="the first node of a cluster must have the id 1")
    addresses = [address for member in settings.members for address in (member.raft, member.api)]
    if len(set(addresses)) != len(addresses):
        raise ConfigError("duplicate member addresses", hint="use a different port for each address")
    for address in addresses:
        _check_address(address)
    for name, secret in (("raft_secret", settings.raft_secret), ("api_secret", settings.api_secret)):
        if len(secret) < MIN_SECRET_LENGTH:
            raise ConfigError(f"{name} is shorter than {MIN_SECRET_LENGTH} characters")
    _check_times(settings)


def _check_address(address: str) -> None:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ConfigError(f"{address!r} is not a valid address", hint="use host:port, such as 10.0.0.1:7101")


def _check_times(settings: NodeSettings) -> None:
    shortest, longest = settings.election_seconds
    if not 0 < settings.heartbeat_seconds < shortest < longest:
        raise ConfigError("election_seconds must be an increasing pair, both greater than heartbeat_seconds")
    if settings.entries_until_snapshot < 1:
        raise ConfigError("entries_until_snapshot must be at least 1")
