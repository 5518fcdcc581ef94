"""Helpers for tests of persistent sandboxes and their ports."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import httpx

from blixard import Client, Sandbox
from blixard.domain.rules.limits import MIB

SECONDS = 60.0
PAGE = (Path(__file__).parents[1] / "integration/port_program.py").read_text()


def fetch(url: str, method: str = "GET", **options: object) -> httpx.Response:
    """Open an address as a browser does, which knows where ``*.localhost`` is."""
    parts = urlsplit(url)
    here = parts._replace(netloc=f"127.0.0.1:{parts.port}").geturl()
    headers = {"Host": parts.netloc, **options.pop("headers", {})}
    return httpx.request(method, here, headers=headers, timeout=SECONDS, trust_env=False, **options)


def start_page(box: Sandbox, port: int = 8000) -> None:
    box.files.write("page.py", PAGE)
    program = box.commands.run([sys.executable, "page.py", str(port)], background=True)
    said = ""
    while "ready" not in said:
        said += program.read(wait=SECONDS)
        assert program.exit_code is None, said


def moments(box: Sandbox, client: Client) -> dict[str, Callable[[], object]]:
    """What may be under way when a process is killed."""
    return {
        "create": lambda: Sandbox.create(client=client, files={"a.txt": "x"}).kill(),
        "write": lambda: box.files.write("new.bin", b"x" * (9 * MIB)),
        "run": lambda: box.commands.run("sleep 0.2; echo done"),
        "pause": box.pause,
        "resume": lambda: (box.pause(), box.files.read("a.txt")),
    }
