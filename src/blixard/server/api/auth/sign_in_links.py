"""Links that sign the server's own user in to the dashboard once, and the sessions that they start.

Both exist only in memory. They work while the store cannot be written, are in no backup, and end with the server.
"""

from __future__ import annotations

import hashlib
import secrets

from blixard.domain.clock import Clock
from blixard.errors import LoginFailed, Unauthenticated

PAGE = "link"
"""Path below ``/ui/``."""
LINK_SECONDS = 12 * 3600
MAX_KEPT = 100
"""The number of unused links, and of sessions, above which the oldest ends."""
_HINT = "run `blixard dashboard` as the server's user for a new link"


class SignInLinks:
    def __init__(self, url: str, clock: Clock) -> None:
        """``url`` is the server's address."""
        self._url = url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
        self._clock = clock
        self._expiries: dict[str, int] = {}
        """The unused links, by the hash of their code, oldest first."""
        self._sessions: list[str] = []

    def create(self) -> str:
        """Return the URL of a new link."""
        code = secrets.token_urlsafe(24)
        self._expiries[_hash(code)] = self._clock.now() + LINK_SECONDS * 1_000_000
        if len(self._expiries) > MAX_KEPT:
            del self._expiries[next(iter(self._expiries))]
        return f"{self._url}/ui/{PAGE}?code={code}"

    def redeem(self, code: str) -> str:
        """Use up a link, and return the ID of a new session. Raises ``LoginFailed``."""
        if self._expiries.pop(_hash(code), 0) <= self._clock.now():
            raise LoginFailed("this link has already been used, or has expired", hint=_HINT)
        self._sessions = [*self._sessions, secrets.token_hex(16)][-MAX_KEPT:]
        return self._sessions[-1]

    def check_session(self, session: str) -> None:
        """Raise ``Unauthenticated`` if the session has ended."""
        if session not in self._sessions:
            raise Unauthenticated("the login has ended", hint=_HINT)

    def end_session(self, session: str) -> None:
        self._sessions = [other for other in self._sessions if other != session]


def _hash(code: str) -> str:
    """Hash a code, so that the timing of its lookup reveals nothing."""
    return hashlib.sha256(code.encode(errors="replace")).hexdigest()
