"""Version and clock compatibility checks between nodes."""

from __future__ import annotations

import datetime as dt

from blixard.core.services.guards.clock_skew import MAX_CLOCK_DIFFERENCE_SECONDS
from blixard.domain.rules.features import parse_release
from blixard.errors import Conflict


def check_same_version(ours: str, theirs: str) -> None:
    """Raise ``Conflict`` if a joining node runs a different version."""
    if ours != theirs:
        raise Conflict(
            f"this host runs Blixard {theirs}, but the cluster runs {ours}",
            hint=f"install Blixard {ours} on the joining host; to upgrade the cluster, restart the nodes one at a time",
        )


def check_compatible(ours: str, theirs: str, node_id: int) -> None:
    """Raise ``Conflict`` if another node's version is more than one release away."""
    if not are_compatible(ours, theirs):
        raise Conflict(
            f"this node runs Blixard {ours} and node {node_id} runs {theirs}, which are more than one release apart",
            hint="upgrade the whole cluster to each minor version in turn, or stop all nodes and upgrade them "
            "together; see docs/how-to/upgrade.md",
        )


def are_compatible(one: str, two: str) -> bool:
    """Return whether two versions can coexist in a rolling upgrade: same major, and minors at most one apart."""
    if one == two:
        return True
    first, second = parse_release(one), parse_release(two)
    return first is not None and second is not None and first[0] == second[0] and abs(first[1] - second[1]) <= 1


def check_clocks(ours: dt.datetime, theirs: dt.datetime) -> None:
    """Raise ``Conflict`` if the clock skew exceeds ``MAX_CLOCK_DIFFERENCE_SECONDS``."""
    skew = (theirs - ours).total_seconds()
    if abs(skew) > MAX_CLOCK_DIFFERENCE_SECONDS:
        raise Conflict(
            f"the joining host's clock is {abs(skew):,.1f} s {'ahead of' if skew > 0 else 'behind'} "
            "the cluster's; "
            f"up to {MAX_CLOCK_DIFFERENCE_SECONDS:g} s is allowed",
            hint="synchronize the clock, for example with chrony or systemd-timesyncd, then join again",
        )
