"""Lets a method that forwards ``**kwargs`` still accept its own positional-only parameters by name."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any, TypeVar, cast  # The wrapper accepts what the method accepts.

F = TypeVar("F", bound=Callable[..., Any])


def accept_keywords(method: F) -> F:
    """Fill missing positional-only arguments from keywords. If they are not missing, the keywords are forwarded."""
    names = method.__code__.co_varnames[: method.__code__.co_posonlyargcount]

    def call(*args: Any, **kwargs: Any) -> Any:
        while len(args) < len(names) and names[len(args)] in kwargs:
            args = (*args, kwargs.pop(names[len(args)]))
        return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    wrapper = functools.wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)
    signature = inspect.signature(method)
    parameters = [
        each.replace(kind=max(each.kind, each.POSITIONAL_OR_KEYWORD)) for each in signature.parameters.values()
    ]
    vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
    return cast("F", wrapper)
