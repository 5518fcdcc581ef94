"""Model requests as steps. Streamed and other requests store the same record, so either can replay the other."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any  # The SDK's events and stored records vary.

from agents import Model, ModelBehaviorError, ModelResponse, Usage
from agents.usage import deserialize_usage, serialize_usage
from openai.types import responses

from blixard.agents.retries import EmptyResponse, Fault, call_model, classify
from blixard.job.current import current_job
from blixard.openai_agents.scope import Scope, intercept

Record = dict[str, Any]
_FAILURES = frozenset(("error", "response.error", "response.failed", "response.incomplete"))
_EMPTY_BODY = re.compile("has no (choices|attribute '(choices|usage|output)')|^'NoneType' object is not iterable")
_EARLY_END = "stream ended before receiving a finish_reason"
_USAGE_FIELDS = ("input_tokens", "input_tokens_details", "output_tokens", "output_tokens_details", "total_tokens")
_RESPONSE_FIELDS = ("response_id", "request_id", "raw_usage", "end_turn", "checkpoint_reason")
_TEMPORARY_CODES = frozenset(("server_error", "server_is_overloaded", "rate_limit_exceeded", "vector_store_timeout"))


class StreamFailed(ModelBehaviorError):
    """The provider has ended a stream with an error. Stored errors refer to this class, so it must not move."""

    is_temporary = False


def intercept_model(model: object) -> None:
    if isinstance(model, Model):
        intercept(type(model), "get_response", _get_response)
        intercept(type(model), "stream_response", _stream_response)


def get_model(_scope: Scope, _provider: object, method: Callable[..., Model], /, *args: Any, **kwargs: Any) -> Model:
    intercept_model(model := method(*args, **kwargs))
    return model


async def _get_response(scope: Scope, model: Model, method: Any, /, *args: Any, **kwargs: Any) -> ModelResponse:
    live: list[ModelResponse] = []

    async def request() -> Record:
        if scope.emits_text:
            return await _read_stream(model.stream_response(*args, **kwargs), lambda _: None, emits=True)
        with _detect_empty_body():
            live.append(await method(*args, **kwargs))
        return _make_record(live[-1])

    record = await _call(scope, request)
    return live[-1] if live else _restore_response(record)


async def _stream_response(scope: Scope, _model: Model, method: Any, /, *args: Any, **kwargs: Any) -> Any:
    events: asyncio.Queue[Any] = asyncio.Queue()
    emits = scope.emits_text
    ends: list[Any] = []

    def forward(event: Any) -> None:
        # The runner acts on the last event, so it gets that one only when the step is stored.
        (ends.append if event.type == "response.completed" else events.put_nowait)(event)

    # A step cannot yield, so it runs in a task of its own.
    step = asyncio.ensure_future(_call(scope, lambda: _read_stream(method(*args, **kwargs), forward, emits=emits)))
    step.add_done_callback(lambda _: events.put_nowait(None))
    try:
        while (event := await events.get()) is not None:
            yield event
    finally:
        step.cancel()
        await asyncio.gather(step, return_exceptions=True)
    record = step.result()
    for event in ends[-1:] or _restore_events(record):
        yield event


async def _call(scope: Scope, request: Any) -> Record:
    name = scope.agent.name
    key = await scope.make_key("model", name)
    label = f"{name}: model request {key[-1]}"
    record: Record = await scope.call(
        call_model, label, key, request, retries=scope.run.model_retries, classify=_classify
    )
    return record


def _classify(error: Exception) -> Fault | None:
    if isinstance(error, StreamFailed):
        return Fault(error.is_temporary)
    if isinstance(error, ModelBehaviorError) and _EARLY_END in str(error):
        return Fault(is_temporary=True)
    return classify(error)


@contextlib.contextmanager
def _detect_empty_body() -> Iterator[None]:
    """The SDK has no error of its own for a response with status 200 that lacks its content."""
    try:
        yield
    except (json.JSONDecodeError, AttributeError, TypeError, ModelBehaviorError) as error:
        if isinstance(error, json.JSONDecodeError) or _EMPTY_BODY.search(str(error)):
            raise EmptyResponse(f"the provider has sent no response: {error}") from error
        raise


async def _read_stream(stream: Any, forward: Callable[[Any], None], *, emits: bool) -> Record:
    response, items = None, []
    deltas: dict[str, list[str]] = {}
    async with contextlib.aclosing(stream) if isinstance(stream, AsyncGenerator) else contextlib.nullcontext():
        async for event in stream:
            if event.type in _FAILURES:
                raise _describe_failure(event)
            if event.type == "response.output_text.delta" and event.delta:
                deltas.setdefault(f"{event.output_index}.{event.content_index}", []).append(event.delta)
                if emits:
                    current_job().emit(event.delta)
            elif event.type == "response.output_item.done":
                items.append(event.item)
            elif event.type == "response.completed":
                response = event.response
                response.output = response.output or items
            forward(event)
    if response is None:
        raise EmptyResponse("the provider's stream has ended without a response")
    counts = {} if response.usage is None else {name: getattr(response.usage, name) for name in _USAGE_FIELDS}
    record = _make_record(ModelResponse([], Usage(requests=1, **counts), response.id), response.output)
    return record | {"deltas": {place: [len(delta) for delta in pieces] for place, pieces in deltas.items()}}


def _describe_failure(event: Any) -> StreamFailed:
    response = getattr(event, "response", None)
    detail = event if response is None else response.error or response.incomplete_details
    error = StreamFailed(f"the provider's stream has ended with {event.type}: {detail}")
    error.is_temporary = getattr(detail, "code", None) in _TEMPORARY_CODES
    return error


def _make_record(response: ModelResponse, output: list[Any] | None = None) -> Record:
    output = output or response.output
    if not output and not response.usage.total_tokens:  # A model may have nothing to add after a tool.
        raise EmptyResponse("the provider's response has neither output nor usage")
    return {
        "output": [item.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False) for item in output],
        "usage": serialize_usage(response.usage),
        **{name: getattr(response, name) for name in _RESPONSE_FIELDS},
    }


def _build_response(record: Record) -> responses.Response:
    """Build it without validation, as OpenAI's client does, since providers deviate from the schema."""
    usage = deserialize_usage(record["usage"])
    counts = responses.ResponseUsage.model_construct(**{name: getattr(usage, name) for name in _USAGE_FIELDS})
    response = responses.Response.model_construct(id=record["response_id"], status="completed", output=record["output"])
    response.usage = counts
    return response


def _restore_response(record: Record) -> ModelResponse:
    response = ModelResponse(
        [], deserialize_usage(record["usage"]), **{name: record[name] for name in _RESPONSE_FIELDS}
    )
    response.output = _build_response(record).output
    return response


def _list_texts(record: Record) -> Iterator[tuple[int, int, str]]:
    """Yield the pieces in which the text has arrived, after the positions of their item and part."""
    for index, item in enumerate(record["output"]):
        for position, part in enumerate(item["content"] if item.get("type") == "message" else ()):
            text, start = part.get("text") or "", 0
            for length in (*record.get("deltas", {}).get(f"{index}.{position}", ()), len(text)):
                if piece := text[start : start + length]:
                    yield index, position, piece
                start += length


def _restore_events(record: Record) -> Iterator[Any]:
    response = _build_response(record)
    for index, position, text in _list_texts(record):
        place = {"item_id": record["output"][index].get("id"), "output_index": index, "content_index": position}
        yield _make_event(responses.ResponseTextDeltaEvent, "output_text.delta", delta=text, logprobs=[], **place)
    for index, item in enumerate(response.output):
        yield _make_event(responses.ResponseOutputItemDoneEvent, "output_item.done", item=item, output_index=index)
    end = _make_event(responses.ResponseCompletedEvent, "completed", response=response)
    yield Model.with_turn_decision(end, end_turn=record["end_turn"], checkpoint_reason=record["checkpoint_reason"])


def _make_event(cls: Any, kind: str, **fields: object) -> Any:
    return cls.model_construct(type=f"response.{kind}", sequence_number=0).model_copy(update=fields)
