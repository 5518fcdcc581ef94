"""Job payloads: the code that a job runs, with one struct per payload type."""

from __future__ import annotations

import enum

import msgspec

from blixard.domain.values.json_view import JsonView


class Runtime(enum.StrEnum):
    PYTHON = "python"
    COMMAND = "command"
    WASM = "wasm"


class Encoding(enum.StrEnum):
    """The serialization format of a Python function's arguments and result.

    In a spec, ``json`` is plain JSON, which may have types beside it, and ``typed`` is converted according to the
    function's annotations. ``pickle`` must be selected explicitly, because unpickling can execute code.
    """

    JSON = "json"
    TYPED = "typed"
    MSGPACK = "msgpack"
    PICKLE = "pickle"


def get_spec_encoding(declared: Encoding | None) -> Encoding:
    """Return the encoding for a spec. The default, None, is stored as JSON, as in the specs of earlier releases."""
    return declared or Encoding.JSON


ELSEWHERE = "_blixard_elsewhere"
"""Bundle directory for modules that the program imports from outside the bundle's root.

It comes last on ``sys.path``, so that a worker prefers its own complete installations, which include data files.
"""


class FunctionPayload(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="function"
):
    """A call to ``function`` (``module:qualname``) in the code bundle. The return value is the job's result.

    The job's arguments are ``[args, kwargs]`` in ``encoding``: JSON for ``json`` and ``typed``, otherwise a base64
    string. Without a bundle, the function must be importable in the worker's interpreter.
    """

    function: str
    bundle: str | None = None
    encoding: Encoding = Encoding.JSON


class ScriptPayload(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="script"
):
    """A script at ``path`` in the bundle, run as ``__main__`` with its directory first on ``sys.path``.

    The job's arguments are a list of command-line arguments. The exit code determines success.
    """

    path: str
    bundle: str


class CommandPayload(
    msgspec.Struct,
    JsonView,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="kind",
    tag="command",
    omit_defaults=True,
):
    """A command, run without a shell, with the job's arguments after ``argv``. The exit code determines success."""

    argv: tuple[str, ...]
    bundle: str | None = None
    """The code of the local projects in the job's image."""


class WasmPayload(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="wasm"
):
    """A WebAssembly module, stored as a blob.

    Without ``function``, the module runs as a WASI preview 1 command (``_start``), and the job's arguments are its
    command-line arguments. With ``function``, that export is called with the job's arguments, a list of numbers, and
    its return values are the result. A WASI 0.2 component runs only as a command.
    """

    module: str
    name: str = "module.wasm"
    function: str | None = None


Payload = FunctionPayload | ScriptPayload | CommandPayload | WasmPayload


def get_runtime(payload: Payload) -> Runtime:
    match payload:
        case FunctionPayload() | ScriptPayload():
            return Runtime.PYTHON
        case CommandPayload():
            return Runtime.COMMAND
        case WasmPayload():
            return Runtime.WASM


def required_blobs(payload: Payload) -> list[str]:
    """Return the digests of the blobs that the payload needs."""
    match payload:
        case FunctionPayload(bundle=bundle) if bundle:
            return [bundle]
        case ScriptPayload(bundle=bundle):
            return [bundle]
        case WasmPayload(module=module):
            return [module]
    return []
