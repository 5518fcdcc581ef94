"""The rule for whether a measurement levels off."""

import statistics

TOLERANCES = {
    "memory MiB": (6, 0.05),  # A node's heap spreads by about 4 MiB before it levels off.
    "descriptors": (8, 0.2),  # Connections move between nodes.
    "threads": (4, 0),
    "processes": (4, 0.1),
    "files MiB": (2, 0.1),
    "store MiB": (20, 0),  # The replicated log grows and shrinks by files of 16 MiB.
    "database MiB": (1.5, 0.1),
    "rows": (100, 0.1),
    "submit ms": (20, 0.5),
    "finish ms": (100, 0.5),
}
"""The growth that counts as noise for each unit: an amount, or a fraction of the level if that is more."""


def find_levels(points, start, end):
    """Return the medians of the last three quarters of the period, or None if one has no (time, value) point.

    Caches and the retention period fill during the first quarter. Medians ignore the peaks that faults cause.
    """
    quarters = {1: [], 2: [], 3: []}
    for at, value in points:
        quarter = 4 * (at - start) // (end - start)
        if quarter in quarters:
            quarters[quarter].append(value)
    if not all(quarters.values()):
        return None
    return [statistics.median(values) for values in quarters.values()]


def is_growing(name, levels):
    """Return whether a series, named ``UNIT: SUBJECT``, has risen beyond its tolerance and was still rising."""
    first, middle, last = levels
    amount, fraction = TOLERANCES[name.partition(":")[0]]
    tolerance = max(amount, fraction * first)
    return last - first > tolerance and last - middle > tolerance / 4
