"""Decides which errors of models and tools let a node run again."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from langchain_core.exceptions import ModelError
from langchain_core.outputs import ChatGeneration, LLMResult

from blixard.agents import retries
from blixard.agents.retries import EmptyResponse, Fault

_EMPTY_RESPONSES = ("No generation", "'choices'", "Unexpected response type", "'str' object has no attribute 'error'")
"""LangChain reports an empty response with a built-in exception, so only its text tells it from a bug."""


class _Failure(NamedTuple):
    error: Exception
    task: str
    is_model: bool


class Failures:
    """The calls that have failed in one attempt. A node may have handled their errors itself."""

    def __init__(self, model_retries: int, tool_retries: int) -> None:
        retries.check_retries(model_retries=model_retries, tool_retries=tool_retries)
        self._model_retries = model_retries
        self._tool_retries = tool_retries
        self._failures: dict[int, _Failure] = {}
        self._counts: Counter[tuple[str, bool]] = Counter()

    def add(self, error: Exception, task: str, *, is_model: bool) -> None:
        if id(error) not in self._failures:  # A model's error also passes through the tool that has called it.
            self._failures[id(error)] = _Failure(error, task, is_model)
            self._counts[task, is_model] += 1

    def _find(self, error: Exception) -> _Failure | None:
        return self._failures.get(id(error)) or self._failures.get(id(error.__cause__))

    def may_retry(self, error: Exception) -> bool:
        if (failure := self._find(error)) is None:
            return False
        if not failure.is_model:
            return self._tool_retries > 0
        return self._model_retries > 0 and (_classify_model_error(error) or Fault(False)).is_temporary

    def plan_retry(self, label: str, error: Exception) -> float:
        """Return the seconds until the graph may continue, or raise the error."""
        if (failure := self._find(error)) is None:
            if isinstance(error, ModelError):  # such as a refusal, which is noticed after the request
                retries.judge(error, _classify_model_error)
            raise error
        count = self._counts[failure.task, failure.is_model]
        self._failures.clear()
        if failure.is_model:
            return retries.plan_retry(label, error, count, self._model_retries, _classify_model_error)
        return retries.plan_retry(label, error, count, self._tool_retries, lambda _: Fault(True))


def find_missing_answer(response: LLMResult) -> EmptyResponse | None:
    """Return the error of a model call that LangChain has taken for a success."""
    if not any(response.generations):
        return EmptyResponse("the model's provider has sent no choices")
    first = response.generations[0][0]
    metadata = first.message.response_metadata if isinstance(first, ChatGeneration) else {}
    # In a stream of OpenAI's Responses API, the first event adds the id, and only the last one adds the rest.
    has_begun = metadata.get("model_provider") == "openai" and "id" in metadata
    if has_begun and metadata.keys().isdisjoint(("model_name", "status", "finish_reason")):
        return EmptyResponse("the provider's stream has ended before the response was complete")
    return None


def _classify_model_error(error: Exception) -> Fault | None:
    if (fault := retries.classify(error)) is not None:
        return fault
    if isinstance(error, ModelError):
        return Fault(error.is_retryable)
    if any(cls.__name__ in {"JSONDecodeError", "TransportError"} for cls in type(error).__mro__):
        return Fault(True)  # The model has raised it, so unlike in `classify`, it cannot be a tool's.
    is_builtin = type(error) in {AttributeError, KeyError, TypeError, ValueError}
    return Fault(True) if is_builtin and any(text in str(error) for text in _EMPTY_RESPONSES) else None
