"""Encodes and decodes the results of steps and the values of signals."""

from __future__ import annotations

from typing import Any  # Steps return arbitrary values.

import msgspec

from blixard.domain.step import check_step_value
from blixard.domain.values.json_text import require_json


class StepCodec:
    """Converts one call's value to the JSON that is stored, and back."""

    def write(self, value: object) -> bytes:
        """Raise ``InvalidRequest`` for a value that cannot be stored."""
        data = require_json(value, "the step's result")
        check_step_value(len(data))
        return data

    def read(self, data: bytes) -> Any:
        return msgspec.json.decode(data)


PLAIN = StepCodec()
