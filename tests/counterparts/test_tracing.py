"""The integrations with the real OpenTelemetry and Sentry SDKs."""

import contextlib
import gzip
import json
import os
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import blixard
from blixard import integrations
from blixard.testing import inline
from tests.integration.serve_rig import running
from tests.release import cells
from tests.waiting import PATIENCE, until


@pytest.fixture
def collector():
    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_):
            pass

        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            lines = (gzip.decompress(body) if self.headers["Content-Encoding"] else body).splitlines()
            (server.spans if self.path.endswith("/spans") else server.sentry).extend(map(json.loads, lines))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.spans, server.sentry = [], []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("level", cells(["standard", "installed", "minimal"], ci=["standard"]))
def test_one_trace_from_request_to_children(tmp_path, collector, capfd, level):
    shutil.copy(Path(__file__).with_name("traced_shop.py"), tmp_path)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running(tmp_path / "data", worker=level != "installed"))
        env = os.environ | {"COLLECTOR": f"127.0.0.1:{collector.server_port}", "LEVEL": level}
        place = {"cwd": tmp_path, "env": env | {"BLIXARD_SERVER": server.url}}
        if level == "installed":
            command = ["blixard", "worker", "--app", "traced_shop:app", "--processes", "1", "--concurrency", "4"]
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-m", *command], **place)).terminate)
        subprocess.run([sys.executable, "traced_shop.py"], check=True, timeout=3 * PATIENCE, **place)
        with blixard.App("test", server=server.url).client as client:
            jobs = [client.job(job.id) for job in client.jobs().jobs]
        attempts = sum(attempt.outcome != "released" for job in jobs for attempt in job.attempts)
        until(lambda: sum(span["kind"] == "SpanKind.CONSUMER" for span in collector.spans) == attempts)
        until(lambda: sum("exception" in item for item in collector.sentry) >= 2)

    assert "imports the app again" not in capfd.readouterr().err
    names = {span["context"]["span_id"]: span["name"] for span in collector.spans}
    traces = {span["context"]["trace_id"] for span in collector.spans}
    assert len(traces) == 2
    for trace_id in traces:
        assert {
            (names[span["parent_id"]], span["name"], span["status"]["status_code"])
            for span in collector.spans
            if span["context"]["trace_id"] == trace_id and span["kind"] == "SpanKind.CONSUMER"
        } == {
            ("request", "process shop.fulfil", "UNSET"),
            ("process shop.fulfil", "process shop.charge", "ERROR"),
            ("process shop.fulfil", "process shop.charge", "UNSET"),
            ("process shop.fulfil", "process shop.ship", "UNSET"),
        }
    assert "queue.process" in str(collector.sentry)
    errors, requests = ([item for item in collector.sentry if key in item] for key in ("exception", "message"))
    for event in errors:
        job_id = event["exception"]["values"][-1]["value"]
        assert event["tags"] == {"job.id": job_id, "job.name": "shop.charge", "job.attempt": "1"}
    assert sorted(event["contexts"]["trace"]["trace_id"] for event in errors) == sorted(
        {event["contexts"]["trace"]["trace_id"] for event in requests}
    )


def noop(_):
    pass


@pytest.mark.parametrize(("jobs", "seconds", "is_linked"), [(100, 3600, False), (101, 3600, True), (1, -1, True)])
def test_large_maps_and_late_jobs_are_linked(monkeypatch, request, jobs, seconds, is_linked):
    provider, exporter, app = TracerProvider(), InMemorySpanExporter(), blixard.App("shop")
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    monkeypatch.setattr(integrations, "MAX_TRACE_SECONDS", seconds)
    integrations.use_opentelemetry(app)
    token = context.attach(baggage.set_baggage("a", "x" * 4080, baggage.set_baggage("b", "x" * 4080)))
    request.addfinalizer(lambda: context.detach(token))  # This baggage exceeds the limit on headers.
    with inline(app):
        list(app.job(noop).map(range(jobs)))
    sent, *spans = exporter.get_finished_spans()
    assert len(spans) == jobs
    for span in spans:
        assert (span.context.trace_id != sent.context.trace_id) == is_linked
        assert [link.context.span_id for link in span.links] == [sent.context.span_id] * is_linked
