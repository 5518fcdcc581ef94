"""Errors of a provider, as LangChain's client for OpenAI reports them to ``blixard.langgraph``."""

import re

import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

import blixard
from blixard.errors import JobFailed
from blixard.langgraph import run
from blixard.testing import inline
from tests.support.model_provider import Raw, Reply, end_early, refusal, serve_model

app = blixard.App("provider")
EMPTY = {"id": "a", "object": "chat.completion", "created": 1, "model": "any"}


@app.job(retries=2)
def ask(url, emit_text, options):
    model = ChatOpenAI(model="any", base_url=url, api_key="unused", max_retries=0, **options)
    output = run(create_agent(model), {"messages": ["hello"]}, emit_text=emit_text)
    return output["messages"][-1].text


@pytest.fixture(autouse=True)
def jobs(monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    with inline(app):
        yield


def submit(first_reply, emit_text=False, **options):
    """Return the job and the number of its requests."""
    replies = iter([first_reply])
    with serve_model(lambda _: next(replies, Reply(["It is ", "not safe"]))) as provider:
        return ask.submit(provider.url, emit_text, options), len(provider.requests)


def break_off():
    yield "It is safe"
    raise ConnectionError


@pytest.mark.parametrize("emit_text", [False, True])
@pytest.mark.parametrize(
    "make_reply",
    [
        lambda: refusal(503, "overloaded"),
        lambda: Raw(200, b""),
        lambda: Raw(200, b"", {"Content-Type": "text/plain"}),
        lambda: Raw(200, {**EMPTY, "choices": None}),
        lambda: Raw(200, {**EMPTY, "choices": []}),
        lambda: Reply(break_off()),
    ],
    ids=["outage", "no body", "no text", "null choices", "no choices", "broken connection"],
)
def test_temporary_errors_are_retried_within_the_attempt(make_reply, emit_text):
    job, requests = submit(make_reply(), emit_text)
    assert (job.result(), requests, job.detail().attempt) == ("It is not safe", 2, 1)
    assert "".join(job.stream()) == ("It is not safe" if emit_text else "")


@pytest.mark.parametrize(
    "options",
    [
        {"use_responses_api": True},
        {"use_responses_api": True, "output_version": "v0"},
        {"use_responses_api": True, "output_version": "v1"},
        {"require_finish_signal": True},
    ],
    ids=["responses", "responses as v0", "responses as v1", "chat that promises a finish reason"],
)
def test_a_stream_that_ends_early_is_retried(options):
    job, requests = submit(Reply(end_early("It is safe")), emit_text=True, **options)
    assert (job.result(), "".join(job.stream())) == ("It is not safe", "It is not safe")
    assert (requests, job.detail().attempt) == (2, 1)


def test_a_compatible_server_need_not_send_a_finish_reason():
    job, requests = submit(Reply(end_early("Yes")), emit_text=True)
    assert (job.result(), requests) == ("Yes", 1)


@pytest.mark.parametrize("emit_text", [False, True])
def test_a_whole_response_is_requested_once(emit_text):
    job, requests = submit(Reply(["Yes"]), emit_text, use_responses_api=True)
    assert (job.result(), requests) == ("Yes", 1)


def test_requested_delay_is_a_minimum(capsys):
    submit(refusal(429, "rate_limit_exceeded", **{"retry-after": "30"}))
    assert float(re.search(r"retry 1 of 5 in (\S+) s", capsys.readouterr().err)[1]) >= 30


@pytest.mark.parametrize(("status", "code"), [(400, "context_length_exceeded"), (429, "insufficient_quota")])
def test_permanent_error_is_requested_once(status, code):
    job, requests = submit(refusal(status, code))
    with pytest.raises(JobFailed, match=code):
        job.result()
    assert requests == 1
