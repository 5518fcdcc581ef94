"""Tracing and error reporting for an app's jobs, through the SDKs that the application has configured."""

from __future__ import annotations

import importlib
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any  # Sentry's API differs between major versions.

from blixard.errors import ConfigError
from blixard.job.hooks import IS_EXITING, SUBMITTED_JOBS
from blixard.job.interruptions import FAILURE_LOGGER, get_interruption, is_reportable

if TYPE_CHECKING:
    from blixard.job.context import JobContext
    from blixard.sdk.app import App

__all__ = ["use_opentelemetry", "use_sentry"]

MAX_TRACE_SECONDS = 3600
MAX_TRACE_JOBS = 100
"""Jobs that wait longer, or belong to a larger map, start their own traces, since backends truncate such traces."""
MAX_CARRIER_BYTES = 1536
"""Size of one trace header, so that all of them leave room for the application's own."""
FLUSH_SECONDS = 5
_TRACE_UNTIL = "blixard-trace-until"
"""The header with the Unix time until which an attempt continues its submitter's trace."""
_SENTRY_BAGGAGE = "sentry-baggage"
"""Replaces the header ``baggage``, which OpenTelemetry would overwrite."""


def use_opentelemetry(app: App) -> None:
    """Run each attempt in a consumer span below its submitter, using the global tracer provider and propagator."""
    _require("opentelemetry.trace", "opentelemetry")
    from opentelemetry import context, propagate, trace

    tracer = trace.get_tracer("blixard")

    @app.on_submit
    def inject(headers: dict[str, str]) -> None:
        carrier: dict[str, str] = {}
        with ExitStack() as stack:
            if not trace.get_current_span().get_span_context().is_valid:  # The attempts need a common parent.
                stack.enter_context(tracer.start_as_current_span(f"send {app.name}", kind=trace.SpanKind.PRODUCER))
            propagate.inject(carrier)
        _add_trace_headers(headers, carrier)

    @app.middleware
    def run_in_span(job: JobContext) -> Iterator[None]:
        parent, links = propagate.extract(job.headers), []
        if not _continues_trace(job):
            links.append(trace.Link(trace.get_current_span(parent).get_span_context()))
            parent = trace.set_span_in_context(trace.INVALID_SPAN, parent)
        token = context.attach(parent)
        try:
            with tracer.start_as_current_span(
                f"process {job.name}", kind=trace.SpanKind.CONSUMER, attributes=_describe(job), links=links
            ):
                yield
        finally:
            context.detach(token)
            if _must_flush(app) and (flush := getattr(trace.get_tracer_provider(), "force_flush", None)):
                flush(FLUSH_SECONDS * 1000)


def use_sentry(app: App) -> None:
    """Report each failed attempt with its job's id and name, and continue the submitter's Sentry trace.

    Cancellations and ``RetryAfter`` are not reported.
    """
    sentry = _require("sentry_sdk", "sentry")
    # The middleware reports the same failures. Before version 3, ``ignore_logger`` applied to events.
    logs = importlib.import_module("sentry_sdk.integrations.logging")
    getattr(logs, "ignore_logger_for_events", logs.ignore_logger)(FAILURE_LOGGER)

    @app.on_submit
    def inject(headers: dict[str, str]) -> None:
        if sentry.is_initialized():
            found = sentry.get_current_scope().iter_trace_propagation_headers()
            _add_trace_headers(headers, {_SENTRY_BAGGAGE if name == "baggage" else name: text for name, text in found})

    @app.middleware
    def report(job: JobContext) -> Iterator[None]:
        try:
            with sentry.isolation_scope() as scope, _start_sentry_span(sentry, job):
                scope.clear_breadcrumbs()
                scope.set_tags({"job.id": job.id, "job.name": job.name, "job.attempt": str(job.attempt)})
                try:
                    yield
                except BaseException as error:
                    if is_reportable(error):
                        sentry.capture_exception(error)
                    # Keep the executor from also passing it to Sentry's ``sys.excepthook``.
                    vars(error)["__blixard_reported__"] = True
                    raise
                interruption = get_interruption()
                if interruption is not None and interruption.timed_out:  # The job returned too late.
                    sentry.capture_exception(interruption)
        finally:
            if _must_flush(app):
                sentry.flush(FLUSH_SECONDS)


def _start_sentry_span(sentry: Any, job: JobContext) -> Any:
    headers = job.headers if _continues_trace(job) else {}
    if _SENTRY_BAGGAGE in headers:
        headers["baggage"] = headers[_SENTRY_BAGGAGE]
    if sentry.VERSION.startswith("2."):
        return sentry.start_transaction(sentry.continue_trace(headers, "queue.process", job.name, "task"))
    sentry.continue_trace(headers)
    attributes = {"sentry.op": "queue.process", "sentry.segment.name.source": "task", **_describe(job)}
    return sentry.start_span(name=job.name, attributes=attributes, parent_span=None)


def _describe(job: JobContext) -> dict[str, str | int]:
    return {
        "messaging.system": "blixard",
        "messaging.operation.type": "process",
        "messaging.message.id": job.id,
        "blixard.job.name": job.name,
        "blixard.job.attempt": job.attempt,
        "blixard.namespace": job.namespace,
    }


def _add_trace_headers(headers: dict[str, str], carrier: Mapping[str, str]) -> None:
    """Add trace context, without baggage that is too large: it comes from the web request, and must not fail it."""
    if carrier:
        headers |= {
            name: text
            for name, text in carrier.items()
            if len(text) <= MAX_CARRIER_BYTES and text.isascii() and text.isprintable()
        }
        is_small = (jobs := SUBMITTED_JOBS.get()) is not None and jobs <= MAX_TRACE_JOBS
        headers[_TRACE_UNTIL] = str(int(time.time()) + MAX_TRACE_SECONDS if is_small else 0)


def _continues_trace(job: JobContext) -> bool:
    until = job.headers.get(_TRACE_UNTIL, "")
    return not until.isdecimal() or time.time() <= float(until)


def _must_flush(app: App) -> bool:
    """Return whether the process may end before the SDK's background thread has sent its data."""
    return app.installation is None or IS_EXITING.get()


def _require(module: str, extra: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise ConfigError(f"cannot import {module}: {error}", hint=f"pip install 'blixard[{extra}]'") from error
