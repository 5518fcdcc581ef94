"""Binds the arguments of a call and replaces job handles with references to their results."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from blixard.domain.dependency import Dependency, On, ResultArgument
from blixard.domain.job import NewJob
from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import MAX_AFTER
from blixard.domain.values.signatures import get_signature
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.sdk.parent import Parent

Path = tuple[str | int, ...]


class BoundCall(msgspec.Struct, frozen=True):
    """A call's encoded arguments, and its references to the results of other jobs."""

    arguments: bytes
    results: tuple[ResultArgument, ...] = ()
    headers: dict[str, str] = {}

    def apply_dependencies(self, model: NewJob) -> NewJob:
        """Return ``model`` with the headers, and a dependency on each job whose result is an argument.

        Raises ``InvalidRequest`` if ``after`` conflicts with one, and ``LimitExceeded`` if there are too many.
        """
        if self.headers:
            model = msgspec.structs.replace(model, headers=self.headers)
        if not self.results:
            return model
        after = {item.job: item for item in model.after}
        for result in self.results:
            known = after.setdefault(result.job, Dependency(job=result.job))
            if known.on is not On.COMPLETED:
                raise InvalidRequest(
                    f"job {result.job} must complete because its result is an argument, but `after` specifies "
                    f"{known.on}",
                    field="after",
                )
        if len(after) > MAX_AFTER:
            raise LimitExceeded(
                f"the job depends on {len(after)} jobs; the limit is {MAX_AFTER} (MAX_AFTER)", field="after"
            )
        return msgspec.structs.replace(model, after=tuple(after.values()), results=model.results + self.results)


def check_signature(
    function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object], hint: str | None = None
) -> None:
    """Raise ``InvalidRequest``, with ``hint``, if the arguments do not match the function's signature."""
    signature = find_signature(function)
    try:
        if signature is not None:
            signature.bind(*args, **kwargs)
    except TypeError as error:
        name = getattr(function, "__qualname__", repr(function))
        is_method = next(iter(signature.parameters), "") == "self" if signature else False
        hint = "jobs do not receive self; use a function or a staticmethod" if is_method else hint
        raise InvalidRequest(f"{name}{signature}: {error}", field="arguments", hint=hint) from None


def check_no_handles(values: Iterable[object]) -> None:
    """Raise ``InvalidRequest`` if one of a map's iterables or arguments is a handle."""
    if _has_handle(values):
        raise InvalidRequest(
            "a map takes values, not handles",
            field="arguments",
            hint="pass handle.result() or batch.results(), or use group(f.call(h) for h in handles).submit()",
        )


def contains_handles(arguments: Iterable[object]) -> bool:
    """Return whether an argument is a handle, or a list or dict with one."""
    found: list[tuple[Path, Parent]] = []
    for value in arguments:
        _extract(value, (), Encoding.JSON, found)
    return bool(found)


@functools.lru_cache(maxsize=1024)
def find_signature(function: Callable[..., object]) -> inspect.Signature | None:
    """Return the function's signature, or None if it has none.

    ``__wrapped__`` is not followed, since a decorator may accept different arguments.
    """
    try:
        return get_signature(function, follow_wrapped=False)
    except (TypeError, ValueError):
        return None  # a function written in C


def extract_handles(
    args: Sequence[object], kwargs: Mapping[str, object], encoding: Encoding | None, function: Callable[..., object]
) -> tuple[list[object], dict[str, object], tuple[ResultArgument, ...]]:
    """Replace handles with placeholders, and return the new arguments and the results to substitute at run time.

    A handle may be an argument, or an item of a list or dict argument. Raises ``InvalidRequest`` if a result would
    arrive with the wrong type.
    """
    found: list[tuple[Path, Parent]] = []
    plain = [_extract(value, (0, index), encoding, found) for index, value in enumerate(args)]
    named = {name: _extract(value, (1, name), encoding, found) for name, value in kwargs.items()}
    for path, handle in found:
        _check_encodings(handle, encoding)
        if handle.spec_encoding is Encoding.TYPED:
            _check_annotations(handle, (*path, 0) if handle.is_many else path, (plain, named), function)
    return plain, named, tuple(_result_argument(handle, path) for path, handle in found)


def _check_encodings(handle: Parent, encoding: Encoding | None) -> None:
    written = handle.spec_encoding
    is_unconverted = written is Encoding.TYPED and encoding not in {None, Encoding.TYPED}
    if is_unconverted or (encoding is Encoding.TYPED and written not in {Encoding.TYPED, Encoding.JSON}):
        raise InvalidRequest(
            f"the result of {handle.id} is encoded as {written}, but this function's arguments use {encoding}",
            field="arguments",
            hint="use the same encoding for both functions",
        )


def _check_annotations(
    handle: Parent, path: Path, arguments: tuple[list[object], dict[str, object]], function: Callable[..., object]
) -> None:
    """Refuse a result in the inline layout if the parameter's annotation would not restore its types."""
    from blixard.domain.values.typed_calls import get_call_types  # Imported lazily: few calls need it.

    result = None if handle.function is None else get_call_types(handle.function).returned
    if result is None or not result.changed_by_json():
        return
    expected = get_call_types(function).find_converter(path, arguments)
    if expected is None or not expected.reads(result):
        raise InvalidRequest(
            f"argument {path[1]}: the result of {handle.id} is {result.name}, which does not match the parameter's "
            "annotation",
            field="arguments",
            hint="use the same annotation for the result and the parameter, or omit encoding='typed'",
        )


def _extract(value: object, path: Path, encoding: Encoding | None, found: list[tuple[Path, Parent]]) -> object:
    if isinstance(value, Parent):
        found.append((path, value))
        return value.hold_place()
    if isinstance(value, dict) and _has_handle(value.values()):
        return dict(_extract_each(value.items(), path, found))
    is_list = isinstance(value, list) or (isinstance(value, tuple) and encoding is not Encoding.PICKLE)
    if is_list and isinstance(value, list | tuple) and _has_handle(value):
        taken = [item for _, item in _extract_each(enumerate(value), path, found)]
        return tuple(taken) if type(value) is tuple and encoding is Encoding.TYPED else taken
    return value


def _has_handle(items: Iterable[object]) -> bool:
    return any(isinstance(item, Parent) for item in items)


def _extract_each(
    items: Iterable[tuple[str | int, object]], path: Path, found: list[tuple[Path, Parent]]
) -> Iterable[tuple[str | int, object]]:
    for key, item in items:
        if isinstance(item, Parent):
            found.append(((*path, key), item))
        yield key, item.hold_place() if isinstance(item, Parent) else item


def _result_argument(handle: Parent, path: Path) -> ResultArgument:
    return ResultArgument(job=handle.id, path=path, encoding=handle.spec_encoding)
