"""When to warn that a certificate or token will expire."""

from __future__ import annotations

import datetime as dt

MAX_NOTICE = dt.timedelta(days=30)
NOTICE_FRACTION = 4
"""An alert covers at most the lifetime divided by this, because ACME clients renew when a third remains."""


def describe_expiry(start: dt.datetime, end: dt.datetime, now: dt.datetime) -> str | None:
    """Return a phrase such as "expires on ...", or None if it is too early for an alert."""
    notice = min(MAX_NOTICE, (end - start) / NOTICE_FRACTION)
    if now < end - notice:
        return None
    verb = "expires" if now <= end else "expired"
    return f"{verb} on {end:%Y-%m-%d at %H:%M} UTC"
