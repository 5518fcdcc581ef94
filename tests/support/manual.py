"""Reads commands from the manual, so that tests run what it prints."""

from __future__ import annotations

import dataclasses
import re
import socket
from collections.abc import Iterator
from pathlib import Path

GUIDES = Path(__file__).parents[2] / "docs/how-to"
FENCE = re.compile(r"^```(?P<info>[^\n]*)\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (?P<command>.*?)(?:  # exit code (?P<code>\d+)|  # .*)?$")
MASKS = {
    r"(?<=[a-z]_)(?:[0-9a-z]{26}|[0-9a-f]{24}|[0-9a-f]{32})(?![0-9a-z])": "<id>",
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:\d\d)?": "<time>",
    r"(?<![\w.])\d+(?:\.\d+)? ?(?:ms|s|min|m|h|d)\b(?: \d+ (?:s|min|h)\b)?": "<duration>",
    r'(?<="duration":) ?\d+\.\d+': "<duration>",
    rf"\b(?:myhost|{re.escape(socket.gethostname())})-\d+\b": "<worker>",
    r"(?<=\S)[ \t]+": " ",
}


@dataclasses.dataclass(frozen=True)
class Example:
    command: str
    exit_code: int
    expected: str


def blocks(page: Path) -> list[tuple[str, str, str]]:
    """Return language, file name and body of every fenced block."""
    found = []
    for match in FENCE.finditer(page.read_text()):
        language, _, name = match["info"].strip().partition(" ")
        found.append((language, name, match["body"]))
    return found


def examples(body: str) -> Iterator[Example]:
    """Yield the commands of a console block. What a here-document holds belongs to its command."""
    parts = re.split(r"^(?=\$ )", body, flags=re.MULTILINE)
    for part in filter(None, parts):
        first, _, rest = part.partition("\n")
        match = COMMAND.match(first)
        assert match, f"a console block begins with '$ ': {first!r}"
        command = match["command"]
        if here := re.search(r"<<'?(\w+)'?", command):
            text, end, rest = rest.partition(f"{here[1]}\n")
            command = f"{command}\n{text}{end}"
        yield Example(command, int(match["code"] or 0), rest)


def mask(text: str) -> str:
    """Replace the values that differ between runs with placeholders."""
    for pattern, placeholder in MASKS.items():
        text = re.sub(pattern, placeholder, text)
    return text


def matches(expected: str, output: str) -> bool:
    # Unmasked text is compared too, because "..." can stand for a part of a value that would be masked.
    return _matches(expected, output) or _matches(mask(expected), mask(output))


def _matches(expected: str, output: str) -> bool:
    pattern = ".*".join(re.escape(piece) for piece in expected.strip().split("..."))
    return re.fullmatch(pattern, output.strip(), re.DOTALL) is not None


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
