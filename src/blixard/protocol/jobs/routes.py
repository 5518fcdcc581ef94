"""Routes for jobs and batches."""

from blixard.protocol.jobs import (
    ArtifactList,
    BatchCancelReply,
    BatchResults,
    BatchView,
    CancelReply,
    EventView,
    GraphReply,
    GraphRequest,
    InputPart,
    InputReply,
    JobDetail,
    JobPage,
    JobsQuery,
    JobView,
    LogPageView,
    LogsQuery,
    OpenBatchRequest,
    ResultsQuery,
    RetryQuery,
    SignalReply,
    SignalRequest,
    StatsView,
    StepPage,
    StepsQuery,
    StreamPage,
    StreamQuery,
    SubmitReply,
    SubmitRequest,
    WaitReply,
    WaitRequest,
    WhyView,
)
from blixard.protocol.route import NOTHING, READ_SCOPE, SUBMIT_SCOPE, Route

SUBMIT = Route(
    name="submit",
    summary="Submit jobs atomically",
    method="POST",
    path="/jobs",
    request=SubmitRequest,
    reply=SubmitReply,
    scopes=SUBMIT_SCOPE,
    status=201,
    example={
        "spec": {
            "name": "greet",
            "payload": {"kind": "command", "argv": ["echo", "hello"]},
            "timeout": 30,
            "retry": {"retries": 3},
        },
        "jobs": [{"arguments": ["world"]}],
    },
    audit_writes=False,
)
SUBMIT_GRAPH = Route(
    name="submit_graph",
    summary="Submit a graph of jobs and their dependencies atomically",
    method="POST",
    path="/jobs/graph",
    request=GraphRequest,
    reply=GraphReply,
    scopes=SUBMIT_SCOPE,
    status=201,
    example={
        "requests": [
            {
                "spec": {"name": "fetch", "payload": {"kind": "command", "argv": ["curl", "-O"]}},
                "jobs": [{"id": "fetch-1", "arguments": ["https://example.org/a.csv"]}],
            },
            {
                "spec": {"name": "count", "payload": {"kind": "command", "argv": ["wc", "-l"]}},
                "jobs": [{"id": "count-1", "arguments": ["a.csv"], "after": [{"job": "fetch-1", "on": "completed"}]}],
            },
        ]
    },
    audit_writes=False,
)
JOBS = Route(
    name="jobs",
    summary="List jobs, newest first",
    method="GET",
    path="/jobs",
    request=NOTHING,
    reply=JobPage,
    scopes=READ_SCOPE,
    query=JobsQuery,
    is_listing=True,
)
WAIT = Route(
    name="wait",
    summary="Wait until any of the jobs finishes",
    method="POST",
    path="/jobs/wait",
    request=WaitRequest,
    reply=WaitReply,
    scopes=READ_SCOPE,
    example={"ids": ["job_01jd8k2m3n4p5q6r7s8t9vwxyz"], "wait": 30},
    audit_writes=False,
)
JOB = Route(
    name="job",
    summary="Get a job's details",
    method="GET",
    path="/jobs/{job_id}",
    request=NOTHING,
    reply=JobDetail,
    served_by="queries.job",
    scopes=READ_SCOPE,
)
CANCEL = Route(
    name="cancel",
    summary="Cancel a job",
    method="POST",
    path="/jobs/{job_id}/cancel",
    request=NOTHING,
    reply=CancelReply,
    served_by="commands.cancel_job",
    scopes=SUBMIT_SCOPE,
)
RETRY = Route(
    name="retry",
    summary="Retry a failed or cancelled job, or start a delayed job now",
    method="POST",
    path="/jobs/{job_id}/retry",
    request=NOTHING,
    reply=JobView,
    served_by="commands.retry_job",
    scopes=SUBMIT_SCOPE,
    query=RetryQuery,
)
WHY = Route(
    name="why",
    summary="Explain why a job is not running and what would unblock it",
    method="GET",
    path="/jobs/{job_id}/why",
    request=NOTHING,
    reply=WhyView,
    served_by="queries.why",
    scopes=READ_SCOPE,
)
EVENTS = Route(
    name="events",
    summary="List a job's events",
    method="GET",
    path="/jobs/{job_id}/events",
    request=NOTHING,
    reply=list[EventView],
    served_by="queries.events",
    scopes=READ_SCOPE,
)
LOGS = Route(
    name="logs",
    summary="Read an attempt's output, optionally waiting for more",
    method="GET",
    path="/jobs/{job_id}/logs",
    request=NOTHING,
    reply=LogPageView,
    scopes=READ_SCOPE,
    query=LogsQuery,
)
STEPS = Route(
    name="steps",
    summary="List a job's durable steps, sleeps and waits",
    method="GET",
    path="/jobs/{job_id}/steps",
    request=NOTHING,
    reply=StepPage,
    served_by="queries.steps",
    scopes=READ_SCOPE,
    query=StepsQuery,
)
SIGNAL = Route(
    name="signal",
    summary="Send a signal to a job",
    method="POST",
    path="/jobs/{job_id}/signals",
    request=SignalRequest,
    reply=SignalReply,
    served_by="steps.signal",
    scopes=SUBMIT_SCOPE,
    status=201,
    example={"name": "approved", "value": {"by": "Ada"}, "key": "approval-1"},
)
INPUT = Route(
    name="input",
    summary="Send standard input to a job",
    method="POST",
    path="/jobs/{job_id}/input",
    request=InputPart,
    reply=InputReply,
    scopes=SUBMIT_SCOPE,
    example={"offset": 0, "data": "cGVhcgphcHBsZQo=", "ended": True},
    audit_writes=False,
)
STREAM = Route(
    name="stream",
    summary="Read a job's stream as JSON, or as server-sent events with Accept: text/event-stream",
    method="GET",
    path="/jobs/{job_id}/stream",
    request=NOTHING,
    reply=StreamPage,
    scopes=READ_SCOPE,
    query=StreamQuery,
)
ARTIFACTS = Route(
    name="artifacts",
    summary="List a job's artifacts; their contents are stored as blobs",
    method="GET",
    path="/jobs/{job_id}/artifacts",
    request=NOTHING,
    reply=ArtifactList,
    served_by="artifacts.list_for_job",
    scopes=READ_SCOPE,
)
OPEN_BATCH = Route(
    name="open_batch",
    summary="Get or create the newest batch with this identity",
    method="POST",
    path="/batches",
    request=OpenBatchRequest,
    reply=BatchView,
    scopes=SUBMIT_SCOPE,
    example={"name": "measure", "identity": "5f1c0e6b", "total": 1000},
    audit_writes=False,
)
BATCH = Route(
    name="batch",
    summary="Get a batch",
    method="GET",
    path="/batches/{batch_id}",
    request=NOTHING,
    reply=BatchView,
    served_by="queries.batch",
    scopes=READ_SCOPE,
)
BATCH_RESULTS = Route(
    name="batch_results",
    summary="Read a batch's results in completion order",
    method="GET",
    path="/batches/{batch_id}/results",
    request=NOTHING,
    reply=BatchResults,
    scopes=READ_SCOPE,
    query=ResultsQuery,
)
CANCEL_BATCH = Route(
    name="cancel_batch",
    summary="Cancel all unfinished jobs in a batch",
    method="POST",
    path="/batches/{batch_id}/cancel",
    request=NOTHING,
    reply=BatchCancelReply,
    served_by="commands.cancel_batch",
    scopes=SUBMIT_SCOPE,
)
STATS = Route(
    name="stats",
    summary="Count jobs and workers",
    method="GET",
    path="/stats",
    request=NOTHING,
    reply=StatsView,
    served_by="queries.stats",
    scopes=READ_SCOPE,
    is_listing=True,
)
