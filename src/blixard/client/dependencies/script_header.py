"""Find a script's `# /// script` header (PEP 723)."""

from __future__ import annotations

import re

_BLOCK = re.compile(r"^# /// script[ \t]*\n((?:#(?: .*)?\n)+?)# ///[ \t]*$", re.MULTILINE)


def find_headers(source: str) -> list[str]:
    """Return the TOML text of each header. A valid script has at most one."""
    blocks = _BLOCK.findall(source.removeprefix("\ufeff").replace("\r\n", "\n"))
    return ["\n".join(line[2:] for line in block.splitlines()) for block in blocks]
