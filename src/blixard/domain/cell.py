"""Events that a Python code cell emits in addition to its output, serialized as JSON lines."""

from __future__ import annotations

import base64
import contextlib

import msgspec

IMAGE_TYPES = ("image/png", "image/jpeg")
CHART_TYPE, COLUMNS_TYPE = "application/vnd.blixard.chart+json", "application/vnd.blixard.columns+json"
LANGUAGE_ALIASES = {"js": "javascript", "ts": "typescript"}
DISPLAY_STREAM = 3
"""Number of the stream that carries these events, separate from stdout and stderr."""


class Shown(msgspec.Struct, frozen=True, tag="shown"):
    """A displayed value: the cell's last expression, an argument of ``display``, or a figure.

    ``data`` maps media types, such as ``text/plain`` or ``image/png``, to representations. Images are base64-encoded.
    """

    data: dict[str, str]
    is_value: bool = False

    @property
    def text(self) -> str:
        """The plain-text representation, or an empty string. It comes from the sandbox and is untrusted."""
        return self.data.get("text/plain", "")

    @property
    def image(self) -> tuple[str, bytes] | None:
        """The media type and bytes of the image, or None if the value is not an image."""
        for media_type in IMAGE_TYPES:
            with contextlib.suppress(ValueError):  # invalid base64
                if media_type in self.data:
                    return media_type, base64.b64decode(self.data[media_type], validate=True)
        return None


class CellError(msgspec.Struct, frozen=True, tag="error"):
    """An exception raised by a cell. The context remains usable."""

    name: str
    value: str
    traceback: str


class Fresh(msgspec.Struct, frozen=True, tag="fresh"):
    """The first event of a cell whose interpreter was restarted, which lost the context's variables."""

    reason: str


CellEvent = Shown | CellError | Fresh
decode_event = msgspec.json.Decoder(CellEvent).decode


def encode_event(event: CellEvent) -> bytes:
    return msgspec.json.encode(event) + b"\n"
