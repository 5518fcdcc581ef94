"""Reword the API's errors for a page, where constants and the command line's flags mean nothing."""

from __future__ import annotations

import re

import msgspec
from markupsafe import Markup

from blixard.protocol.transport.problems import Problem
from blixard.server.dashboard.filters import capital, sentence

_CONSTANT = re.compile(r" \((?:MAX|MIN)_[A-Z_]+\)")
_ALTERNATIVE = re.compile(r"((?:;|,)? or |; )(?=[^`]*(?:`[^`]*`[^`]*)*$)")
_COMMAND = re.compile(r"`[^`]*`")
_FLAG = re.compile(r"(?<!\S)--[a-z]")


def reword(problem: Problem) -> Problem:
    """Remove the names of constants, and each part of the hint that recommends a flag without its command."""
    parts = _ALTERNATIVE.split(_CONSTANT.sub("", problem.hint or ""))
    hint = ""
    for separator, part in zip(["", *parts[1::2]], parts[::2], strict=True):
        if not _FLAG.search(_COMMAND.sub("", part)):
            hint += separator + part if hint else part
    detail = _CONSTANT.sub("", problem.detail)
    if problem.field and detail.startswith(f"{problem.field} "):  # such as job_name
        detail = problem.field.replace("_", " ") + detail.removeprefix(problem.field)
    return msgspec.structs.replace(problem, detail=detail, hint=hint or None)


def describe(problem: Problem, up: str) -> Markup:
    """Return what happened and what to do, as sentences."""
    texts = [capital(text).removesuffix(".") for text in (problem.detail, problem.hint) if text]
    return sentence(" ".join(text if text.endswith("?") else f"{text}." for text in texts), up)
