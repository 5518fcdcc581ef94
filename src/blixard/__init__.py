"""Blixard is a durable job queue with built-in sandboxing.

Public names are imported lazily, so importing this package is cheap.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # ``typing`` is slow to import, and type checkers recognize this name without it.
if TYPE_CHECKING:
    from blixard.client import AsyncClient, Client, open_client
    from blixard.domain.delivery import DeliverySource
    from blixard.domain.dependency import Dependency, On, ResultArgument
    from blixard.domain.event import EventType
    from blixard.domain.grants import Grants, InputFile
    from blixard.domain.image import Image
    from blixard.domain.job import NewJob
    from blixard.domain.job_limits import Limit, LimitRule, Share, WhenOver
    from blixard.domain.outcome import OutcomeKind
    from blixard.domain.payload import CommandPayload, Encoding, FunctionPayload, ScriptPayload, WasmPayload
    from blixard.domain.person import MemberKind
    from blixard.domain.requirements import Isolation, JobRequirements, VmMode, WorkerType
    from blixard.domain.retry import RetryPolicy
    from blixard.domain.schedule import (
        MissedPolicy,
        OverlapPolicy,
        Schedule,
        ScheduleDeclaration,
        ScheduleOrigin,
        Timing,
    )
    from blixard.domain.spec import JobSpec
    from blixard.domain.state_machine import JobState, StateWord
    from blixard.domain.trigger import Trigger
    from blixard.domain.unique import Unique, UniquePolicy, UniqueScope
    from blixard.errors import (
        BlixardError,
        CallerError,
        ChildFailed,
        ConfigError,
        ImageBuildFailed,
        InvalidRequest,
        JobCancelled,
        JobError,
        JobExpired,
        JobFailed,
        JobNotFound,
        JobTimedOut,
        StepChanged,
        StreamRestarted,
        Unavailable,
        UnsafeRun,
        ValueRefused,
        WaitTimedOut,
        WorkerLost,
    )
    from blixard.job.advice import NonRetryable, RetryAfter
    from blixard.job.context import JobContext
    from blixard.job.current import current_job
    from blixard.job.interruptions import JobInterrupted
    from blixard.protocol.boxes import CreateSandboxRequest, SandboxState, StartProgramRequest, TerminalSize
    from blixard.protocol.bulk import BulkAction, BulkRequest, NewCodeRequest
    from blixard.protocol.cells import RunCellRequest
    from blixard.protocol.cluster import CreateJoinTokenRequest
    from blixard.protocol.events import EventFilter
    from blixard.protocol.history import HistoryRange
    from blixard.protocol.jobs import GraphRequest, InputPart, JobFilter, OpenBatchRequest, SignalRequest, SubmitRequest
    from blixard.protocol.jobs.apps import OutboxReport
    from blixard.protocol.jobs.functions import FunctionCall, FunctionDefinition, FunctionParameter
    from blixard.protocol.route import AccessRole, Scope
    from blixard.protocol.schedules import BackfillRequest
    from blixard.protocol.tokens import CreateTokenRequest
    from blixard.protocol.topics import TopicKind, TopicMessage
    from blixard.protocol.webhooks import AddWebhookRequest
    from blixard.sdk.app import App
    from blixard.sdk.async_sandbox import AsyncSandbox
    from blixard.sdk.batch import Batch
    from blixard.sdk.collecting import as_completed, as_completed_async, gather, gather_async
    from blixard.sdk.executor import Executor, JobFuture
    from blixard.sdk.function import AsyncJobFunction, JobFunction
    from blixard.sdk.handle import JobHandle
    from blixard.sdk.losses import FilesNotKept
    from blixard.sdk.sandbox import Sandbox
    from blixard.sdk.workflow import Chain, chain, group

__version__ = "0.11.0.dev0"

if not getattr(sys, "_is_gil_enabled", lambda: True)():
    import warnings

    # The SQLite binding re-enables the GIL. Job processes do not import it, so the warning needs no action.
    warnings.filterwarnings("ignore", r"The global interpreter lock \(GIL\) .* 'apsw\b", RuntimeWarning)

__all__ = [
    "AccessRole",
    "AddWebhookRequest",
    "App",
    "AsyncClient",
    "AsyncJobFunction",
    "AsyncSandbox",
    "BackfillRequest",
    "Batch",
    "BlixardError",
    "BulkAction",
    "BulkRequest",
    "CallerError",
    "Chain",
    "ChildFailed",
    "Client",
    "CommandPayload",
    "ConfigError",
    "CreateJoinTokenRequest",
    "CreateSandboxRequest",
    "CreateTokenRequest",
    "DeliverySource",
    "Dependency",
    "Encoding",
    "EventFilter",
    "EventType",
    "Executor",
    "FilesNotKept",
    "FunctionCall",
    "FunctionDefinition",
    "FunctionParameter",
    "FunctionPayload",
    "Grants",
    "GraphRequest",
    "HistoryRange",
    "Image",
    "ImageBuildFailed",
    "InputFile",
    "InputPart",
    "InvalidRequest",
    "Isolation",
    "JobCancelled",
    "JobContext",
    "JobError",
    "JobExpired",
    "JobFailed",
    "JobFilter",
    "JobFunction",
    "JobFuture",
    "JobHandle",
    "JobInterrupted",
    "JobNotFound",
    "JobRequirements",
    "JobSpec",
    "JobState",
    "JobTimedOut",
    "Limit",
    "LimitRule",
    "MemberKind",
    "MissedPolicy",
    "NewCodeRequest",
    "NewJob",
    "NonRetryable",
    "On",
    "OpenBatchRequest",
    "OutboxReport",
    "OutcomeKind",
    "OverlapPolicy",
    "ResultArgument",
    "RetryAfter",
    "RetryPolicy",
    "RunCellRequest",
    "Sandbox",
    "SandboxState",
    "Schedule",
    "ScheduleDeclaration",
    "ScheduleOrigin",
    "Scope",
    "ScriptPayload",
    "Share",
    "SignalRequest",
    "StartProgramRequest",
    "StateWord",
    "StepChanged",
    "StreamRestarted",
    "SubmitRequest",
    "TerminalSize",
    "Timing",
    "TopicKind",
    "TopicMessage",
    "Trigger",
    "Unavailable",
    "Unique",
    "UniquePolicy",
    "UniqueScope",
    "UnsafeRun",
    "ValueRefused",
    "VmMode",
    "WaitTimedOut",
    "WasmPayload",
    "WhenOver",
    "WorkerLost",
    "WorkerType",
    "as_completed",
    "as_completed_async",
    "chain",
    "current_job",
    "gather",
    "gather_async",
    "group",
    "open_client",
]

HOMES = {
    "AccessRole": "blixard.protocol.route",
    "AddWebhookRequest": "blixard.protocol.webhooks",
    "App": "blixard.sdk.app",
    "AsyncClient": "blixard.client",
    "AsyncJobFunction": "blixard.sdk.function",
    "AsyncSandbox": "blixard.sdk.async_sandbox",
    "BackfillRequest": "blixard.protocol.schedules",
    "Batch": "blixard.sdk.batch",
    "BulkAction": "blixard.protocol.bulk",
    "BulkRequest": "blixard.protocol.bulk",
    "NewCodeRequest": "blixard.protocol.bulk",
    "Client": "blixard.client",
    "CommandPayload": "blixard.domain.payload",
    "CreateJoinTokenRequest": "blixard.protocol.cluster",
    "CreateSandboxRequest": "blixard.protocol.boxes",
    "CreateTokenRequest": "blixard.protocol.tokens",
    "DeliverySource": "blixard.domain.delivery",
    "Dependency": "blixard.domain.dependency",
    "Encoding": "blixard.domain.payload",
    "EventFilter": "blixard.protocol.events",
    "EventType": "blixard.domain.event",
    "Executor": "blixard.sdk.executor",
    "FilesNotKept": "blixard.sdk.losses",
    "FunctionCall": "blixard.protocol.jobs.functions",
    "FunctionDefinition": "blixard.protocol.jobs.functions",
    "FunctionParameter": "blixard.protocol.jobs.functions",
    "FunctionPayload": "blixard.domain.payload",
    "Grants": "blixard.domain.grants",
    "GraphRequest": "blixard.protocol.jobs",
    "HistoryRange": "blixard.protocol.history",
    "Image": "blixard.domain.image",
    "InputFile": "blixard.domain.grants",
    "InputPart": "blixard.protocol.jobs",
    "Isolation": "blixard.domain.requirements",
    "JobContext": "blixard.job.context",
    "JobFilter": "blixard.protocol.jobs",
    "JobFunction": "blixard.sdk.function",
    "JobFuture": "blixard.sdk.executor",
    "JobHandle": "blixard.sdk.handle",
    "JobRequirements": "blixard.domain.requirements",
    "JobSpec": "blixard.domain.spec",
    "JobState": "blixard.domain.state_machine",
    "Limit": "blixard.domain.job_limits",
    "LimitRule": "blixard.domain.job_limits",
    "MemberKind": "blixard.domain.person",
    "MissedPolicy": "blixard.domain.schedule",
    "NewJob": "blixard.domain.job",
    "NonRetryable": "blixard.job.advice",
    "On": "blixard.domain.dependency",
    "OpenBatchRequest": "blixard.protocol.jobs",
    "OutcomeKind": "blixard.domain.outcome",
    "OutboxReport": "blixard.protocol.jobs.apps",
    "OverlapPolicy": "blixard.domain.schedule",
    "ResultArgument": "blixard.domain.dependency",
    "JobInterrupted": "blixard.job.interruptions",
    "RetryAfter": "blixard.job.advice",
    "RetryPolicy": "blixard.domain.retry",
    "RunCellRequest": "blixard.protocol.cells",
    "Sandbox": "blixard.sdk.sandbox",
    "SandboxState": "blixard.protocol.boxes",
    "Schedule": "blixard.domain.schedule",
    "ScheduleDeclaration": "blixard.domain.schedule",
    "ScheduleOrigin": "blixard.domain.schedule",
    "Scope": "blixard.protocol.route",
    "ScriptPayload": "blixard.domain.payload",
    "Share": "blixard.domain.job_limits",
    "SignalRequest": "blixard.protocol.jobs",
    "StartProgramRequest": "blixard.protocol.boxes",
    "StateWord": "blixard.domain.state_machine",
    "SubmitRequest": "blixard.protocol.jobs",
    "TerminalSize": "blixard.protocol.boxes",
    "Timing": "blixard.domain.schedule",
    "TopicKind": "blixard.protocol.topics",
    "TopicMessage": "blixard.protocol.topics",
    "Trigger": "blixard.domain.trigger",
    "Unique": "blixard.domain.unique",
    "UniquePolicy": "blixard.domain.unique",
    "UniqueScope": "blixard.domain.unique",
    "VmMode": "blixard.domain.requirements",
    "WasmPayload": "blixard.domain.payload",
    "WhenOver": "blixard.domain.job_limits",
    "WorkerType": "blixard.domain.requirements",
    "as_completed": "blixard.sdk.collecting",
    "as_completed_async": "blixard.sdk.collecting",
    "Chain": "blixard.sdk.workflow",
    "chain": "blixard.sdk.workflow",
    "current_job": "blixard.job.current",
    "gather": "blixard.sdk.collecting",
    "gather_async": "blixard.sdk.collecting",
    "group": "blixard.sdk.workflow",
    "open_client": "blixard.client",
}
"""The module that defines each public name. Names that are not listed are in ``blixard.errors``."""


def __getattr__(name: str) -> object:
    import importlib

    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(HOMES.get(name, "blixard.errors")), name)


def __dir__() -> list[str]:
    return sorted([*__all__, "__version__"])
