"""Fetches pages of the dashboard."""

from __future__ import annotations

import html
import re

from tests.unit.server.api.harness import Api

UI = "http://127.0.0.1:3020/ui/"
COMMAND = {"kind": "command", "argv": ["true"]}


async def show(api: Api, place: str) -> str:
    """Return the text of a page, without its marks."""
    answer = await api.client.get(UI + place)
    assert answer.status_code == 200, answer.text
    return re.sub(r"\s+", " ", html.unescape(re.sub(r"<[^>]+>", " ", answer.text)))
