"""Streams that end early and the client's own retries, with Pydantic AI's models for OpenAI."""

import re

import pytest
from pydantic_ai import Agent
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.models.wrapper import WrapperModel

import blixard
from blixard.errors import JobFailed
from blixard.pydantic_ai import BlixardDurability, clients
from blixard.testing import inline
from tests.support.model_provider import Reply, end_early, refusal, serve_model

app = blixard.App("provider")
agents = []
QUOTA = refusal(429, "insufficient_quota", **{"retry-after-ms": "1"})


@app.job(retries=2)
async def ask():
    return (await agents[-1].run("hello")).output


@pytest.fixture(autouse=True)
def provider(monkeypatch):
    with serve_model(lambda _: QUOTA) as provider, inline(app):
        for name, value in provider.variables.items():
            monkeypatch.setenv(name, value)
        yield provider


def submit(model, *capabilities, emit_text=True, models=None, **options):
    durability = BlixardDurability(emit_text=emit_text, models=models)
    agents.append(Agent(model, name="clerk", capabilities=[*capabilities, durability], **options))
    return ask.submit()


@pytest.mark.parametrize("kind", ["responses", "OpenAI's own chat", "chat that promises a finish reason"])
def test_a_stream_that_ends_early_is_retried(provider, monkeypatch, kind):
    replies = [Reply(end_early("It is safe")), Reply(["It is ", "not safe"])]
    provider.script = lambda _: replies.pop(0)
    if kind == "responses":
        model = OpenAIResponsesModel("any")
    elif kind == "OpenAI's own chat":
        monkeypatch.setattr(clients, "_OPENAI_URL", re.compile(provider.url))
        model = OpenAIChatModel("any")
    else:
        model = OpenAIChatModel("any", profile={"openai_chat_streaming_requires_finish_reason": True})
    job = submit(model)
    assert (job.result(), "".join(job.stream())) == ("It is not safe", "It is not safe")
    assert (len(provider.requests), job.detail().attempt) == (2, 1)


def test_a_compatible_server_need_not_send_a_finish_reason(provider):
    provider.script = lambda _: Reply(end_early("Yes"))
    assert (submit(OpenAIChatModel("any")).result(), len(provider.requests)) == ("Yes", 1)


@pytest.mark.parametrize("emit_text", [False, True])
@pytest.mark.parametrize("model", [OpenAIChatModel, OpenAIResponsesModel])
def test_an_exhausted_quota_is_requested_once(provider, model, emit_text):
    with pytest.raises(JobFailed, match="insufficient_quota"):
        submit(model("any"), emit_text=emit_text).result()
    assert len(provider.requests) == 1


def test_each_model_of_a_fallback_is_asked_once(provider):
    model = FallbackModel(WrapperModel(OpenAIChatModel("first")), OpenAIChatModel("second"), TestModel())
    submit(model).result()
    assert [request.body["model"] for request in provider.requests] == ["first", "second"]


@pytest.mark.parametrize("owner", ["agent", "model"])
def test_an_explicit_setting_of_retries_stays(provider, owner):
    settings = {owner: {"max_retries": 1}}
    with pytest.raises(JobFailed, match="insufficient_quota"):
        submit(OpenAIChatModel("any", settings=settings.get("model")), model_settings=settings.get("agent")).result()
    assert len(provider.requests) == 2


class FixedModel(TestModel):
    unsupported_settings = frozenset({"max_retries"})


@pytest.mark.filterwarnings("error::pydantic_ai.exceptions.UnsupportedSettingWarning")
def test_a_model_without_the_setting_does_not_get_it():
    first, second = OpenAIChatModel("any"), FixedModel(custom_output_text="Yes")
    assert submit(FallbackModel(first, second)).result() == "Yes"
    assert submit(first, ModelFallback(second), models={"second": second}).result() == "Yes"
