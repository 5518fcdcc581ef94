"""Reads commands from the manual, so that tests run what it prints."""

from __future__ import annotations

import re
from pathlib import Path

GUIDES = Path(__file__).parents[2] / "docs/how-to"
FENCE = re.compile(r"^```(?P<info>[^\n]*)\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL)


class Section:
    """The text of a guide from one heading to the next."""

    def __init__(self, page: str, heading: str) -> None:
        found = re.search(
            rf"^#+ {re.escape(heading)}\n(.*?)(?=^##|\Z)", (GUIDES / page).read_text(), re.MULTILINE | re.DOTALL
        )
        assert found, f"{page} has no section {heading!r}"
        self._text = found[1]

    @property
    def blocks(self) -> list[list[str]]:
        """The commands of each fenced block, without prompts and output."""
        return [
            re.findall(r"^\$ (.+)" if block["info"] == "console" else r"^(.+)", block["body"], re.MULTILINE)
            for block in FENCE.finditer(self._text)
        ]

    def inline(self, start: str) -> str:
        """Return the first inline code that starts with ``start``."""
        found = [code for code in re.findall(r"`([^`]+)`", FENCE.sub("", self._text)) if code.startswith(start)]
        assert found, f"the section does not mention `{start}`"
        return found[0]
