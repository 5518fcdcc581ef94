"""Encode a function's return value. A value that cannot be encoded is saved with the job's output files."""

from __future__ import annotations

import importlib.util
import itertools
import os
import pickle
from collections.abc import Callable
from typing import IO

from blixard.domain.artifact import OUTPUT_VARIABLE
from blixard.domain.outcome import AttemptError
from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import LARGE_ARTIFACT_BYTES, MAX_RESULT_BYTES
from blixard.domain.values.call_values import CallCodec
from blixard.domain.values.encodings import suggest_replacement, write_value
from blixard.domain.values.json_text import encode_if_plain

_JSON, _TYPED = Encoding.JSON.value, Encoding.TYPED.value


class ResultEncodingError(Exception):
    """Raised for a result that cannot be encoded, so that a retry would also fail."""

    def __init__(self, error: AttemptError) -> None:
        super().__init__(error.message)
        self.error = error


def write_result(value: object, encoding: str, make_codec: Callable[[], CallCodec]) -> bytes:
    """Encode the result as JSON with its types. Raises ``ResultEncodingError``."""
    try:
        result = encode_if_plain(value) if encoding == _JSON else None
        if result is None and encoding in (_JSON, _TYPED):
            result = make_codec().result.write(value, is_output=True)
        elif result is None:
            result = write_value(encoding, value, _pickle)
    except MemoryError:
        raise
    except Exception as error:  # The job's classes may raise anything.
        kind = "JSON" if encoding == Encoding.JSON else encoding
        message = f"cannot serialize a result of type {type(value).__qualname__} as {kind}: {error}"
        advice = getattr(error, "hint", None) or f"return {suggest_replacement(value)}"
        alternative = "" if "pickle" in advice else ", or choose encoding='pickle'"
        raise _unencodable_result_error(value, "ResultNotSerializable", message, advice, alternative) from error
    if len(result) > MAX_RESULT_BYTES:
        message = f"the result is {len(result)} bytes; the limit is {MAX_RESULT_BYTES} (MAX_RESULT_BYTES)"
        raise _unencodable_result_error(
            value, "ResultTooLarge", message, "write the result to a file in out/ and return the file name"
        )
    return result


def _pickle(value: object) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception:  # The job's classes may raise anything.
        if importlib.util.find_spec("cloudpickle") is None:
            raise
        import cloudpickle  # type: ignore[import-untyped]  # the library has no type hints

        # Classes that were pickled by value cannot be imported here, so they are pickled by value again.
        return cloudpickle.dumps(value, protocol=pickle.DEFAULT_PROTOCOL)  # type: ignore[no-any-return]  # as above


def _unencodable_result_error(
    value: object, kind: str, message: str, advice: str, if_kept: str = ""
) -> ResultEncodingError:
    """Save the value as an artifact and return the error to raise.

    ``advice`` explains how to avoid the error. ``if_kept`` is appended to it if the value could be saved.
    """
    if OUTPUT_VARIABLE not in os.environ:  # Jobs of installed apps have no artifacts.
        hint = advice.replace(" in out/", "")
        return ResultEncodingError(AttemptError(type=kind, message=message, retryable=False, hint=hint))
    try:
        name = _save_as_artifact(value)
    except Exception as error:  # noqa: BLE001 -- the job's classes may raise anything
        error_text = f"{message}; saving it as an artifact also failed: {error}"
        return ResultEncodingError(AttemptError(type=kind, message=error_text, retryable=False, hint=advice))
    hint = (
        "download it with `blixard artifacts` and read it with pickle.load where its classes are importable; next "
        f"time, {advice}{if_kept}"
    )
    message = f"{message}; it was pickled and saved as the artifact {name!r}"
    return ResultEncodingError(AttemptError(type=kind, message=message, retryable=False, hint=hint))


def _save_as_artifact(value: object) -> str:
    """Pickle the value into the job's output directory and return the file name."""
    directory = os.environ[OUTPUT_VARIABLE]
    os.makedirs(directory, exist_ok=True)
    names = itertools.chain(["result.pickle"], (f"result-{number}.pickle" for number in itertools.count(2)))
    name = next(name for name in names if not os.path.lexists(os.path.join(directory, name)))
    path = os.path.join(directory, name)
    try:
        with open(path, "xb") as file:
            pickle.dump(value, _SizeLimitedWriter(file))
    except BaseException:
        os.unlink(path)
        raise
    return name


class _SizeLimitedWriter:
    """A file wrapper that limits the size of a pickle, which counts toward the job's memory in a sandbox."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._remaining = LARGE_ARTIFACT_BYTES

    def write(self, data: bytes) -> int:
        self._remaining -= memoryview(data).nbytes
        if self._remaining < 0:
            raise ValueError(f"the pickle exceeds {LARGE_ARTIFACT_BYTES} bytes")
        return self._file.write(data)
