"""Compare a node's clock with those of the other nodes."""

from __future__ import annotations

import msgspec

from blixard.protocol.troubles import CLOCK_SKEW, Trouble

MAX_CLOCK_DIFFERENCE_SECONDS = 10.0
"""Maximum clock skew. Leases do not use wall clocks, but due times, schedules, token expiry and displayed times do."""
AGREEMENT_SECONDS = 60.0
"""Clocks count towards the same majority if they are at most this far apart."""


class PeerClock(msgspec.Struct, frozen=True, kw_only=True):
    """``skew`` is the seconds by which a node's system time is ahead of this node's."""

    node: int
    skew: float
    votes: bool = True
    is_in_doubt: bool = False


class ClockComparison(msgspec.Struct, frozen=True, kw_only=True):
    """The clocks of the other nodes that responded to ``node``. The defaults describe a standalone host."""

    node: int = 0
    votes: bool = True
    quorum: int = 1
    peers: tuple[PeerClock, ...] = ()

    @property
    def has_majority(self) -> bool:
        """Whether a majority has this node's system time."""
        agreeing = [peer for peer in self.peers if peer.votes and abs(peer.skew) <= AGREEMENT_SECONDS]
        return len(agreeing) + self.votes >= self.quorum

    @property
    def is_confirmed(self) -> bool:
        """Whether this node forms such a majority with other nodes that do not doubt the time."""
        agreeing = [skew for skew in self._list_trusted_skews() if abs(skew) <= AGREEMENT_SECONDS]
        return bool(agreeing) and len(agreeing) + self.votes >= self.quorum

    @property
    def may_be_ahead(self) -> bool:
        """Whether another node has an earlier time, and no majority supports this node's."""
        return not self.has_majority and any(peer.skew < -AGREEMENT_SECONDS for peer in self.peers)

    @property
    def error(self) -> float:
        """The seconds by which this node is ahead of a majority that agrees on another time, or 0 if there is none."""
        if self.has_majority:
            return 0.0
        skews = self._list_trusted_skews()
        for earliest, latest in zip(skews, skews[self.quorum - 1 :], strict=False):
            middle = (earliest + latest) / 2
            if latest - earliest <= AGREEMENT_SECONDS < abs(middle):
                return -middle
        return 0.0

    def _list_trusted_skews(self) -> list[float]:
        return sorted(peer.skew for peer in self.peers if peer.votes and not peer.is_in_doubt)


def describe_skew(clocks: ClockComparison) -> Trouble | None:
    """Return the alert for clocks that are too far apart, or None."""
    differences = [
        f"node {peer.node} is {abs(peer.skew):,.0f} s {'ahead of' if peer.skew > 0 else 'behind'} node {clocks.node}"
        for peer in clocks.peers
        if abs(peer.skew) > MAX_CLOCK_DIFFERENCE_SECONDS
    ]
    if not differences:
        return None
    return Trouble(
        code=CLOCK_SKEW,
        text=f"The clocks differ: {', and '.join(differences)}",
        unblock="synchronize them, for example with `timedatectl set-ntp true` on each node",
    )
