"""The exception that ``continue_as_new`` raises, and the checks of its arguments."""

from __future__ import annotations

import inspect

from blixard.domain.payload import Encoding
from blixard.errors import InvalidRequest
from blixard.job.hooks import find_hooks
from blixard.sdk.replay.functions import find_function
from blixard.sdk.submitting.arguments import check_signature, contains_handles
from blixard.sdk.values import encode_arguments


class ContinuedAsNew(BaseException):
    """Unwinds a workflow that has called ``continue_as_new``. Do not catch it; ``except Exception`` does not."""


def encode_continuation(name: str, encoding: Encoding, args: tuple[object, ...], kwargs: dict[str, object]) -> bytes:
    """Encode the next call of the workflow ``module:qualname``. Raises ``InvalidRequest``."""
    function = find_function(name)
    # A generator cannot continue under release 0.9, which numbers its values from the start of each call.
    if function is None or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidRequest(
            "a script or generator cannot continue as new", hint="use a plain function with @app.job(workflow=True)"
        )
    check_signature(function, args, kwargs)
    if contains_handles([*args, *kwargs.values()]):
        raise InvalidRequest(
            "continue_as_new takes values, not handles, because the next history cannot read earlier children",
            field="arguments",
            hint="pass handle.result()",
        )
    is_default = encoding is Encoding.JSON and not find_hooks(function).declares_json(function)
    return encode_arguments(None if is_default else encoding, args, kwargs, function=function)
