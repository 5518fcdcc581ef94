"""Stores what tools and guardrails return, with the project's own classes, as the changes to a context are stored."""

from __future__ import annotations

import contextlib
from typing import Any  # They may return anything.

from agents import ToolOutputFileContent, ToolOutputImage, ToolOutputText
from pydantic_core import to_jsonable_python

from blixard.agents.plain_data import apply_edit, copy_data, list_edits
from blixard.domain.values.converters import NotCarried
from blixard.errors import StepChanged

_MEDIA = (ToolOutputText, ToolOutputImage, ToolOutputFileContent)


def dump_value(value: object, *, is_json: bool = False) -> dict[str, Any]:
    """A value that would not arrive unchanged is stored as the model sees it, which is its text unless ``is_json``."""
    value = _dump_media(value)
    if value is None or type(value) is str:
        return {"value": value}
    box: dict[str, object] = {}
    empty = copy_data(box)
    box["value"] = value
    stored = {"edits": list_edits(empty, copy_data(box))}
    with contextlib.suppress(StepChanged):
        if str(load_value(stored)) == str(value) or isinstance(value, dict | list | tuple):  # Tuples become lists.
            return stored
    return {"value": to_jsonable_python(value, by_alias=True) if is_json else str(value)}


def _dump_media(value: object) -> object:
    """The SDK accepts these as dictionaries too."""
    if isinstance(value, list | tuple) and any(isinstance(item, _MEDIA) for item in value):
        return [_dump_media(item) for item in value]
    return value.model_dump(exclude_none=True) if isinstance(value, _MEDIA) else value


def load_value(stored: dict[str, Any]) -> Any:
    box = dict(stored)
    try:
        for edit in stored.get("edits", ()):
            apply_edit(box, edit)
        return box["value"]
    except (NotCarried, LookupError, TypeError, ValueError) as error:
        hint = "the agent's code has changed; restore it, or start a new job with `blixard rerun ID`"
        raise StepChanged(f"a stored result does not have the expected type: {error}", hint=hint) from error
