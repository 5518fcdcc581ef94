"""Run the action of a form once, however often and to whichever node the form is sent.

The store has only a digest of the form's key. The fields and the response may hold secrets and personal data, so the
key signs the former and encrypts the latter.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hmac
import os
import re
import zlib
from collections.abc import Awaitable, Callable

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from blixard.errors import CallerError, Conflict, OutcomeUnknown, Unavailable
from blixard.server.api.http.response import Header, Response
from blixard.server.dashboard.forms.markup import KEY
from blixard.server.dashboard.page_request import PageRequest, get_first

FORM_KEY_SECONDS = 30 * 86_400
"""How long a key is remembered. An older form is refused, because it may have been sent already."""
WAIT_SECONDS = 60
"""How long after the first request a repeated one waits for its outcome."""
POLL_SECONDS = 0.05
_KEY = re.compile(r"([0-9]{1,12})\.[0-9a-f]{32}")
_NONCE_BYTES = 12
_UNKNOWN = ""
"""The outcome of an action that failed after it may have changed something."""


class _Key:
    def __init__(self, text: str) -> None:
        self._text = text.encode()
        self.digest = self.sign(b"digest").hex()
        self._cipher = AESGCM(self.sign(b"cipher"))

    def sign(self, data: bytes) -> bytes:
        return hmac.digest(self._text, data, "sha256")

    def seal(self, response: Response) -> str:
        nonce = os.urandom(_NONCE_BYTES)
        plain = zlib.compress(msgspec.msgpack.encode((response.status, response.body, response.headers)))
        return base64.b64encode(nonce + self._cipher.encrypt(nonce, plain, None)).decode()

    def open(self, outcome: str) -> Response:
        sealed = base64.b64decode(outcome)
        plain = zlib.decompress(self._cipher.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None))
        status, body, headers = msgspec.msgpack.decode(plain, type=tuple[int, bytes, list[Header]])
        return Response(status, body, headers=[header for header in headers if header[0] != b"content-length"])


async def run_once(request: PageRequest, act: Callable[[PageRequest], Awaitable[Response]]) -> Response:
    """Run an action, or return the response that the same form got before. Raises ``Conflict``."""
    fields = await request.form()
    if not (text := get_first(request.sent, KEY)):  # It is no rendered form.
        return await act(request)
    plane = request.context.plane
    if not (match := _KEY.fullmatch(text)) or int(match[1]) < request.now.timestamp() - FORM_KEY_SECONDS:
        raise Conflict("this form has expired, so nothing was changed", hint="check it, and send it again")
    key = _Key(text)
    sent = (request.access.name, request.access.namespace, request.path, sorted(fields.items()))
    signature = key.sign(msgspec.json.encode(sent)).hex()
    while not await plane.form_keys.claim(key.digest, signature, plane.clock.now(), FORM_KEY_SECONDS):
        if (response := await _wait_for_outcome(request, key, signature)) is not None:
            return response
    return await _act(request, key, act)


async def _act(request: PageRequest, key: _Key, act: Callable[[PageRequest], Awaitable[Response]]) -> Response:
    keys, outcome = request.context.plane.form_keys, _UNKNOWN
    is_refused = False
    try:
        response = await act(request)
        outcome = key.seal(request.response_to_repeat or response)
    except (CallerError, Unavailable) as error:
        is_refused = not isinstance(error, OutcomeUnknown)
        raise
    finally:
        with contextlib.suppress(Unavailable):  # The key stays taken, so a repetition still changes nothing.
            await (keys.release(key.digest) if is_refused else keys.answer(key.digest, outcome))
    return response


async def _wait_for_outcome(request: PageRequest, key: _Key, signature: str) -> Response | None:
    """Return the response to the request that has the key, or None if it was refused."""
    plane = request.context.plane
    for _ in range(int(WAIT_SECONDS / POLL_SECONDS)):
        if (first := await plane.form_keys.find(key.digest)) is None:
            return None
        if first.request != signature:
            raise Conflict(
                "this form was already sent with other values, so nothing more was changed",
                hint="to use these values too, send it again",
            )
        if first.outcome:
            return key.open(first.outcome)
        if first.outcome == _UNKNOWN or plane.clock.now() - first.claimed_at > WAIT_SECONDS * 1e6:
            break
        await asyncio.sleep(POLL_SECONDS)
    raise Conflict(
        "this form was already sent, but its outcome is not known", hint="check whether it took effect before you retry"
    )
