"""Tabs of a browser that note whatever should not happen on any page."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

import httpx
from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Page, Request

from tests.support import own_user
from tests.waiting import PATIENCE

AXE = (Path(__file__).parent / "vendor/axe.min.js").read_text()
NOTE_REPORTS = (
    """addEventListener("securitypolicyviolation", (event) => console.error("policy: " + event.violatedDirective))"""
)


def sign_in(context: BrowserContext, url: str) -> None:
    """Sign in as through a remote proxy with TLS. Such a login has no path key, so tests can use plain addresses."""
    proxied = {"X-Forwarded-Host": "blixard.test", "X-Forwarded-Proto": "https"}
    response = httpx.get(own_user.create_link(url), headers=proxied, trust_env=False, timeout=PATIENCE)
    name, _, value = response.headers["set-cookie"].partition(";")[0].removeprefix("__Host-").partition("=")
    context.add_cookies([{"name": name, "value": value, "url": url, "httpOnly": True, "sameSite": "Strict"}])


@contextlib.contextmanager
def open_tab(
    browser: Browser,
    url: str,
    *,
    width: int = 1280,
    scheme: Literal["light", "dark"] = "light",
    script: bool = True,
    allowed: str = "",
    start: str = "",
    others: tuple[str, ...] = (),
    is_signed_in: bool = True,
) -> Iterator[Page]:
    """Give an empty tab, or one at ``start``. By default, it is signed in as the server's user.

    At its end it must have shown no error but such that the pattern ``allowed`` finds, and asked nobody but ``url`` and
    ``others``.
    """
    context = browser.new_context(
        viewport={"width": width, "height": 900},
        color_scheme=scheme,
        java_script_enabled=script,
        base_url=url,
        has_touch=width < 760,
    )
    wrong: list[str] = []
    if allowed and re.search(allowed, "401"):  # When a page loses its login, the server also resets its stream.
        allowed += "|ERR_CONNECTION_RESET|ERR_INCOMPLETE_CHUNKED_ENCODING|htmx:sse:error"

    def note_message(message: ConsoleMessage) -> None:
        if message.type in {"error", "warning"} and not (allowed and re.search(allowed, message.text)):
            wrong.append(message.text)

    def note_request(request: Request) -> None:
        asked = {urlsplit(known).netloc for known in (url, *others)}
        if urlsplit(request.url).netloc not in asked and not request.url.startswith("data:"):
            wrong.append(f"request to {request.url}")

    if is_signed_in:
        sign_in(context, url)
    context.add_init_script(NOTE_REPORTS)
    page = context.new_page()
    page.on("console", note_message)
    page.on("pageerror", lambda error: wrong.append(str(error)))
    page.on("request", note_request)
    if start:
        page.goto(start)
    yield page
    context.close()
    assert wrong == [], wrong


def open_page(browser: Browser, url: str) -> Page:
    """Return a tab that is signed in to the server at ``url``, and notes nothing."""
    page = browser.new_page()
    sign_in(page.context, url)
    return page


def barriers(page: Page) -> dict[str, str]:
    """Return what keeps people from using this page, as axe finds it: the rule and the first element."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE)  # by the debugger, so the page's policy has no say
    options: dict[str, object] = {"resultTypes": ["violations"], "rules": {"target-size": {"enabled": True}}}
    found = page.evaluate("options => axe.run(document, options)", options)
    return {
        each["id"]: each["nodes"][0]["html"][:200] + each["nodes"][0]["failureSummary"] for each in found["violations"]
    }
