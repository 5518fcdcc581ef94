"""Raise an alert before a certificate that this server presents expires."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Mapping

from blixard.core.services.guards.alerts import GuardAlerts
from blixard.domain.rules.expiry import describe_expiry
from blixard.protocol.troubles import CERTIFICATE_EXPIRED, CERTIFICATE_EXPIRES, Trouble
from blixard.server.api.http.certificate import Certificate, Validity

CHECK_SECONDS = 10.0
_REMEDIES = {
    "server": "renew the files of server.tls_certificate and server.tls_key; the server reloads them by itself",
    "cluster": "create a cluster with a new CA from this one's data, with `blixard cluster init --from`; see "
    '"Recover from losing the majority" in the cluster guide',
}


async def watch_expiry(certificates: Mapping[str, Certificate], alerts: GuardAlerts) -> None:
    """Keep the alerts current for the configured certificate (``server``) and a node's own (``cluster``)."""
    while True:
        now = dt.datetime.now(dt.UTC)  # TLS uses the system's time.
        found = (find_alert(name, each.validity, now) for name, each in certificates.items() if each.validity)
        by_code = {alert.code: alert for alert in found if alert is not None}
        for code in (CERTIFICATE_EXPIRES, CERTIFICATE_EXPIRED):
            if code in by_code:
                alerts.report(by_code[code])
            else:
                alerts.clear(code)
        await asyncio.sleep(CHECK_SECONDS)


def find_alert(name: str, validity: Validity, now: dt.datetime) -> Trouble | None:
    if (expiry := describe_expiry(validity.start, validity.end, now)) is None:
        return None
    code = CERTIFICATE_EXPIRES if now <= validity.end else CERTIFICATE_EXPIRED
    return Trouble(code=code, text=f"The {name}'s TLS certificate {expiry}", unblock=_REMEDIES[name])
