"""Corrects what the providers' clients do with a failed request: they repeat it, or return half an answer."""

from __future__ import annotations

import re
from collections.abc import Iterator

from pydantic_ai import ModelResponse, ModelSettings, exceptions
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

_OPENAI_URL = re.compile(r"https://(\w+\.)?api\.openai\.com/")


def disable_retries(model: Model, settings: ModelSettings | None) -> ModelSettings | None:
    """A client would multiply the step's retries, and repeat a request that lacks credit. The user's setting wins."""
    models = list(_list_models(model))
    has_retries = any(hasattr(getattr(each, "client", None), "max_retries") for each in models)
    if not has_retries or any("max_retries" in {*each.unsupported_settings, *(each.settings or ())} for each in models):
        return settings
    return ModelSettings(max_retries=0) | (settings or {})


def _list_models(model: Model) -> Iterator[Model]:
    if isinstance(model, WrapperModel):
        yield from _list_models(model.wrapped)
    elif isinstance(model, FallbackModel):
        for each in model.models:
            yield from _list_models(each)
    else:
        yield model


def check_stream_end(response: ModelResponse) -> None:
    """Raise a temporary error if the stream has ended before the answer."""
    if (response.state == "incomplete" and response.finish_reason is None) or _lacks_promised_reason(response):
        message = "the provider's stream has ended before the response was complete"
        raise exceptions.ModelConnectionError(response.model_name or "", message, phase="read")


def _lacks_promised_reason(response: ModelResponse) -> bool:
    """Pydantic AI assumes ``stop`` for chat completions, since only OpenAI's own servers always send a reason."""
    is_chat = (response.provider_response_id or "").startswith("chatcmpl")
    is_assumed = response.finish_reason == "stop" and "finish_reason" not in (response.provider_details or {})
    return is_chat and is_assumed and _OPENAI_URL.match(response.provider_url or "") is not None
