"""A proxy that gives a server the names of the tools that the conformance suite calls."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import msgspec

from tests.support.mcp_agent import PIXEL

PICTURE = f"""
class Picture:
    def _repr_png_(self):
        return {PIXEL}
Picture()
"""
SLOW = "import time\nfor part in (1, 2, 3):\n    print(part, flush=True)\n    time.sleep(0.3)"
STAND_INS: dict[str, dict[str, object]] = {
    "test_simple_text": {"name": "run_command", "arguments": {"command": "echo text"}},
    "test_image_content": {"name": "run_code", "arguments": {"code": PICTURE}},
    "test_error_handling": {"name": "run_command", "arguments": {}},
    "test_tool_with_progress": {"name": "run_code", "arguments": {"code": SLOW}},
}
"""Calls of our tools that do what the conformance suite expects of tools that only its own example has."""


@contextlib.contextmanager
def stand_ins(server: str) -> Iterator[str]:
    """Pass on every request, with our tool instead of the one that the suite wants. Return the URL."""
    target = httpx.Client(base_url=server, timeout=60)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            asked = msgspec.json.decode(self.rfile.read(int(self.headers["Content-Length"])))
            headers = {name.lower(): value for name, value in self.headers.items()}
            del headers["host"], headers["content-length"]
            if asked.get("method") == "tools/call" and (other := STAND_INS.get(asked["params"].get("name"))):
                asked["params"] |= other
                headers |= {"mcp-name": str(other["name"])} if "mcp-name" in headers else {}
            self._answer(target.post("/mcp", content=msgspec.json.encode(asked), headers=headers))

        def do_GET(self) -> None:
            self._answer(target.get("/mcp"))

        def do_DELETE(self) -> None:
            self._answer(target.delete("/mcp", headers={"Mcp-Session-Id": self.headers.get("Mcp-Session-Id", "")}))

        def _answer(self, said: httpx.Response) -> None:
            self.close_connection = True
            self.send_response(said.status_code)
            for name in ("content-type", "mcp-session-id"):
                if name in said.headers:
                    self.send_header(name, said.headers[name])
            self.send_header("Content-Length", str(len(said.content)))
            self.end_headers()
            with contextlib.suppress(BrokenPipeError):  # clients do not wait for a refusal
                self.wfile.write(said.content)

        def log_message(self, *words: object) -> None:
            """Say nothing."""

    with target, ThreadingHTTPServer(("127.0.0.1", 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_port}/mcp"
        finally:
            proxy.shutdown()
