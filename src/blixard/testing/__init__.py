"""Utilities for testing code that uses jobs: ``inline``, ``submitted``, ``fake_job`` and ``FakeClock``.

Names are imported lazily.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from blixard.errors import NotSupportedHere
from blixard.system.platforms import IS_WINDOWS

if TYPE_CHECKING:
    from blixard.testing.clock import FakeClock
    from blixard.testing.in_process import inline, submitted
    from blixard.testing.job_double import FakeJob, fake_job
    from blixard.testing.submissions import Submission, Submissions

__all__ = ["FakeClock", "FakeJob", "Submission", "Submissions", "fake_job", "inline", "submitted"]

_LAZY_EXPORTS = {
    "FakeClock": "blixard.testing.clock",
    "FakeJob": "blixard.testing.job_double",
    "Submission": "blixard.testing.submissions",
    "Submissions": "blixard.testing.submissions",
    "fake_job": "blixard.testing.job_double",
    "inline": "blixard.testing.in_process",
    "submitted": "blixard.testing.in_process",
}


def __getattr__(name: str) -> object:
    if IS_WINDOWS and name in {"inline", "submitted"}:
        raise NotSupportedHere(f"blixard.testing.{name} requires Linux or macOS", hint="run these tests in WSL")
    if name in _LAZY_EXPORTS:
        return getattr(importlib.import_module(_LAZY_EXPORTS[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
