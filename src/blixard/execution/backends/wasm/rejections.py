"""Explain why Wasmtime rejected a binary: it is truncated, invalid, or uses a feature that is turned off."""

from __future__ import annotations

import platform
import re

import wasmtime

from blixard.execution.backends.wasm.memories import list_modules
from blixard.execution.backends.wasm.messages import CompileReport

_FEATURES = {"wasm_gc": "garbage collection", "wasm_custom_page_sizes": "custom page sizes"}
"""The settings of ``wasmtime.Config`` that are off for jobs in every supported version, and their features."""
if platform.machine() == "x86_64":  # Wasmtime implements it only there.
    _FEATURES["wasm_stack_switching"] = "stack switching"
_OTHER_FEATURE = re.compile(r"\b(?:feature|proposal|is not enabled)\b")
"""Most proposals, such as legacy exceptions, have no setting, so only the error's text identifies them."""
_QUOTED_NAME = re.compile(r"`[^`]*`")


def explain_rejection(binary: bytes, error: str) -> CompileReport:
    """Return the report for a module or component whose compilation failed with this error."""
    detail = " ".join(error.split())
    invalid = f"this is not a valid WebAssembly module: {detail}"
    try:
        modules = list_modules(binary)
    except EOFError:
        return _report(invalid, "the file may be truncated; build or download it again")
    if features := " and ".join(_find_disabled_features(modules)):
        return _report(
            f"the module uses a WebAssembly feature that is not supported: {features}",
            f"build it without {features}, or run it as a command with a runtime of your own",
        )
    cause = error.strip().rpartition("\n")[2]  # The earlier lines contain the module's function names.
    if _OTHER_FEATURE.search(_QUOTED_NAME.sub("", cause)):
        return _report(
            f"the module uses a WebAssembly feature that is not supported: {detail}",
            "build it without that feature, or run it as a command with a runtime of your own",
        )
    return _report(invalid, "check the module with `wasm-tools validate`")


def _report(message: str, hint: str) -> CompileReport:
    return CompileReport(error="InvalidModule", message=message, hint=hint)


def _find_disabled_features(modules: list[memoryview]) -> list[str]:
    if not _are_valid(modules):
        return []
    return [feature for setting, feature in _FEATURES.items() if not _are_valid(modules, without=setting)]


def _are_valid(modules: list[memoryview], without: str | None = None) -> bool:
    config = wasmtime.Config()
    config.parallel_compilation = False
    for setting in _FEATURES:
        setattr(config, setting, setting != without)
    engine = wasmtime.Engine(config)
    try:
        for module in modules:
            wasmtime.Module.validate(engine, bytes(module))
    except wasmtime.WasmtimeError:
        return False
    return True
