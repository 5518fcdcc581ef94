"""Makes httpx clients remember a dashboard login's path key, as browsers do, so that tests can use plain addresses.

The key follows each copy of the cookie. To send a cookie alone, use a client without these hooks.
"""

from __future__ import annotations

import re

import httpx

KEY = re.compile(r"~[0-9a-f]+/")
_COOKIE = re.compile(r"blixard_login\w*=([^;,]+)")
_keys: dict[str, str] = {}


def find_key(response: httpx.Response) -> str:
    """Return the path key to which a login has led, or an empty string."""
    found = KEY.search(response.headers.get("location") or response.text)
    return found[0] if found else ""


def _remember(response: httpx.Response) -> None:
    if cookie := _COOKIE.search(response.headers.get("set-cookie", "")):
        response.read()
        key = KEY.search(find_key(response) or response.url.path)  # A renewed cookie keeps its key.
        _keys[cookie[1]] = key[0] if key else ""


def _add(request: httpx.Request) -> None:
    if cookie := _COOKIE.search(request.headers.get("cookie", "")):
        key = _keys.get(cookie[1], "").encode()
        path = re.sub(rb"^/ui/(?!~|link\b|sign-in|signed-in)", b"/ui/" + key, request.url.raw_path)
        request.url = request.url.copy_with(raw_path=path)


async def _remember_async(response: httpx.Response) -> None:
    if "blixard_login" in response.headers.get("set-cookie", ""):
        await response.aread()
        _remember(response)


async def _add_async(request: httpx.Request) -> None:
    _add(request)


HOOKS = {"request": [_add], "response": [_remember]}
ASYNC_HOOKS = {"request": [_add_async], "response": [_remember_async]}
