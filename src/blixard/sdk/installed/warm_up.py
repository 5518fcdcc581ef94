"""Does in a template what every attempt of a workflow would otherwise repeat."""

from __future__ import annotations

import importlib

import msgspec

from blixard.domain.job_io.workflow_call import ChildEnds, FailedChild, JournalPage, WorkflowState
from blixard.execution.backends.installed.caller import find_version
from blixard.job.naming import undecorate
from blixard.job.open_files import ignore_open_files
from blixard.protocol.jobs import JobResult
from blixard.sdk.app import App
from blixard.sdk.replay.journal import JournalCommand, Observation
from blixard.sdk.submitting.differences import describe_unsafe_clocks

_MODULES = ("blixard.sdk.replay.run", "blixard.domain.values.typed_calls")
_DECODED = (WorkflowState, JournalPage, JournalCommand, Observation, ChildEnds, JobResult, FailedChild)


def warm_up(app: App) -> None:
    ignore_open_files()  # A template has only log files, whose handlers flush each record.
    for declared in app.functions.values():
        find_version(undecorate(declared))
        describe_unsafe_clocks(declared.template.function, is_workflow=declared.template.options.workflow)
    for module in _MODULES:
        importlib.import_module(module)
    for kind in _DECODED:
        msgspec.json.Decoder(kind)  # msgspec evaluates the annotations of a class on its first use.
